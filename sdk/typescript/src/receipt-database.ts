// The transactions in which receipts are written: those of pg, Drizzle and Prisma. None of them is imported.

import type { Connection, Pool, PoolClient, QueryResultRow } from "pg";
import { guardOfPool, guardOfPrisma, withGuard } from "./receipt-guard.js";

/** Each level, with its name in Prisma. */
export const ISOLATION_LEVELS = {
  "read committed": "ReadCommitted",
  "repeatable read": "RepeatableRead",
  serializable: "Serializable",
} as const;

export const ROLLED_BACK =
  "the transaction was rolled back: let the error of a failed statement pass, or use a savepoint";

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

/** Learns what the work does, while it runs. */
export interface Observer {
  onUse(): void;
  /** The work has ended the transaction, and its connection is closed. */
  onEnd(): void;
}

export interface Transaction {
  query: Query;
  handle: unknown;
  /** Calls `work` with the handle, and guards against writes outside the transaction. */
  lend<T>(work: (handle: never) => Promise<T>, observer: Observer): Promise<T>;
}

export interface Database {
  /** `transaction` throws if PostgreSQL turns the commit into a rollback. That of an ORM does not. */
  reportsRollback?: true;
  /** Runs outside of a transaction. */
  query: Query;
  transaction<T>(options: TransactOptions, body: (tx: Transaction) => Promise<T>): Promise<T>;
}

/** Refuses a connection or an open transaction: its commit could not be observed. */
export async function withDatabase<Handle, T>(
  client: DatabaseClient<Handle>,
  use: (db: Database) => Promise<T>,
): Promise<T> {
  // A job within the work of another has a receipt of its own.
  return withGuard(undefined, async () => {
    if (isPool(client)) return withConnection(client, (connection) => use(ofConnection(client, connection)));
    const { $client, $connect } = (client ?? {}) as { $client?: unknown; $connect?: unknown };
    if (isPool($client)) return use(ofDrizzle(client as Drizzle<Handle>, $client));
    if ($connect) return use(ofPrisma(client as Prisma<Handle>));
    throw new TypeError(
      "receipts take their own connection: pass a pg.Pool, Drizzle on such a pool, or a PrismaClient",
    );
  });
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

function ofConnection(pool: Pool, connection: PoolClient): Database {
  const tx = onConnection(pool, connection, connection);
  return {
    query: queryOf(connection),
    reportsRollback: true,
    transaction: (options, body) => transaction(connection, options, () => body(tx)),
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
        return body(onConnection(pool, connection, tx));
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
    handle: tx,
    async lend(work, observer) {
      const get = (target: object, name: string | symbol) => {
        observer.onUse();
        return Reflect.get(target, name);
      };
      return withGuard(await guardOfPrisma(tx), () => work(new Proxy(tx, { get }) as never));
    },
  };
}

function onConnection(pool: Pool, connection: PoolClient, handle: unknown): Transaction {
  // The native binding of pg has none.
  const messages: Connection | undefined = connection.connection;
  return {
    query: queryOf(connection),
    handle,
    async lend(work, observer) {
      // After a rollback no row shows that the work has begun, so a crash would hide whatever it writes next.
      const closeIfIdle = ({ status }: { status: string }) => {
        if (status !== "I") return;
        observer.onEnd();
        connection.end().catch(ignoreError);
      };
      // It precedes the listener of pg, which sends the next statement.
      messages?.prependListener("readyForQuery", closeIfIdle);
      // pg emits it when its statements have ended.
      connection.on("drain", observer.onUse);
      try {
        return await withGuard(guardOfPool(pool, connection), () => work(handle as never));
      } finally {
        connection.off("drain", observer.onUse);
        messages?.off("readyForQuery", closeIfIdle);
      }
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
    throw new Error(ROLLED_BACK);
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
