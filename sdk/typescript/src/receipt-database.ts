// The transactions in which receipts are written: those of pg, Drizzle and Prisma. None of them is imported.

import type { Pool, PoolClient, QueryResultRow } from "pg";

/** Each level, with its name in Prisma. */
export const ISOLATION_LEVELS = {
  "read committed": "ReadCommitted",
  "repeatable read": "RepeatableRead",
  serializable: "Serializable",
} as const;

/** Options of a transaction. */
export interface TransactOptions {
  /** Default: that of the session. */
  isolation?: keyof typeof ISOLATION_LEVELS | undefined;
}

/** A pool of pg, a database of Drizzle on such a pool, or a client of Prisma. The work gets a `Handle`. */
export type DatabaseClient<Handle> = Pool | Drizzle<Handle> | Prisma<Handle>;

interface Drizzle<Handle> {
  transaction(body: (tx: Handle) => Promise<unknown>, config?: object): Promise<unknown>;
}

interface Prisma<Handle> extends PrismaQueries {
  $transaction(body: (tx: Handle) => Promise<unknown>, options?: object): Promise<unknown>;
}

interface PrismaQueries {
  $queryRawUnsafe(statement: string, ...values: unknown[]): Promise<unknown>;
}

type Query = (statement: string, values: unknown[]) => Promise<QueryResultRow[]>;

export interface Transaction {
  query: Query;
  /** Calls `work` with the handle of the transaction, and reports whether it has used that. */
  lend<T>(work: (handle: never) => Promise<T>): Promise<{ result: T; isUsed: boolean }>;
}

export interface Database {
  /** Runs outside of a transaction. */
  query: Query;
  transaction<T>(options: TransactOptions, body: (tx: Transaction) => Promise<T>): Promise<T>;
}

/** Refuses a connection or an open transaction: its commit could not be observed. */
export async function withDatabase<Handle, T>(
  client: DatabaseClient<Handle>,
  use: (db: Database) => Promise<T>,
): Promise<T> {
  if (isPool(client)) return withConnection(client, (connection) => use(ofConnection(connection)));
  const { $client, $connect } = (client ?? {}) as { $client?: unknown; $connect?: unknown };
  if (isPool($client)) return use(ofDrizzle(client as Drizzle<Handle>, $client));
  if ($connect) return use(ofPrisma(client as Prisma<Handle>));
  throw new TypeError("receipts take their own connection: pass a pg.Pool, Drizzle on such a pool, or a PrismaClient");
}

/** The code of PostgreSQL in an error of pg or of Prisma. */
export function sqlStateOf(error: unknown): string | undefined {
  type Meta = { code?: string; driverAdapterError?: { cause?: { originalCode?: string } } };
  const { code, meta } = error as { code?: string; meta?: Meta };
  return meta?.driverAdapterError?.cause?.originalCode ?? meta?.code ?? code;
}

function isPool(value: unknown): value is Pool {
  return typeof (value as Pool | undefined)?.totalCount === "number";
}

function ofConnection(connection: PoolClient): Database {
  return {
    query: queryOf(connection),
    transaction: (options, body) => transaction(connection, options, () => body(onConnection(connection, connection))),
  };
}

function ofDrizzle<Handle>(db: Drizzle<Handle>, pool: Pool): Database {
  return {
    query: queryOf(pool),
    transaction<T>({ isolation }: TransactOptions, body: (tx: Transaction) => Promise<T>) {
      const run = (tx: Handle) => {
        const connection = (tx as { session: { client: PoolClient } }).session.client;
        // The listener stays, because Drizzle uses the connection after this function has returned.
        connection.off("error", ignoreError).on("error", ignoreError);
        return body(onConnection(connection, tx));
      };
      return db.transaction(run, isolation && { isolationLevel: isolation }) as Promise<T>;
    },
  };
}

function ofPrisma<Handle>(prisma: Prisma<Handle>): Database {
  return {
    query: onPrisma(prisma).query,
    transaction<T>({ isolation }: TransactOptions, body: (tx: Transaction) => Promise<T>) {
      const options = isolation && { isolationLevel: ISOLATION_LEVELS[isolation] };
      return prisma.$transaction((tx) => body(onPrisma(tx as PrismaQueries)), options) as Promise<T>;
    },
  };
}

function onPrisma(tx: PrismaQueries): Transaction {
  return {
    query: async (statement, values) => (await tx.$queryRawUnsafe(statement, ...values)) as QueryResultRow[],
    async lend(work) {
      let isUsed = false;
      const get = (target: object, name: string | symbol) => {
        isUsed = true;
        return Reflect.get(target, name);
      };
      const result = await work(new Proxy(tx, { get }) as never);
      return { result, isUsed };
    },
  };
}

function onConnection(connection: PoolClient, handle: unknown): Transaction {
  return {
    query: queryOf(connection),
    async lend(work) {
      let isUsed = false;
      const note = () => {
        isUsed = true;
      };
      // pg emits it when its statements have ended.
      connection.on("drain", note);
      const result = await work(handle as never).finally(() => connection.off("drain", note));
      return { result, isUsed };
    },
  };
}

function queryOf(db: Pool | PoolClient): Query {
  return async (statement, values) => (await db.query(statement, values)).rows;
}

/** Without a listener, a session that a later attempt terminates would end the process. Its next query fails. */
function ignoreError(): void {}

async function transaction<T>(db: PoolClient, { isolation }: TransactOptions, body: () => Promise<T>): Promise<T> {
  await db.query(isolation ? `BEGIN ISOLATION LEVEL ${isolation}` : "BEGIN");
  try {
    const result = await body();
    if ((await db.query("COMMIT")).command === "COMMIT") return result;
    throw new Error("the transaction was rolled back: let the error of a failed statement pass, or use a savepoint");
  } catch (error) {
    await db.query("ROLLBACK").catch(() => {});
    throw error;
  }
}

async function withConnection<T>(pool: Pool, use: (db: PoolClient) => Promise<T>): Promise<T> {
  const db = await pool.connect();
  db.on("error", ignoreError);
  try {
    const result = await use(db);
    db.off("error", ignoreError).release();
    return result;
  } catch (error) {
    // After a timeout of the driver the transaction may still be open, so the connection is closed.
    db.release(true);
    throw error;
  }
}
