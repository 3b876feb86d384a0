// Receipts with Prisma and Drizzle. test/orms.ts compiles this against the packed package, and runs it with the
// addresses of a store that holds lapsed keys, and of a database.

import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { after, test } from "node:test";
import { PrismaPg } from "@prisma/adapter-pg";
import { drizzle } from "drizzle-orm/node-postgres";
import { bigserial, pgTable, text } from "drizzle-orm/pg-core";
import { Client, currentExecution, type Execution, newKey, Saga } from "holdfast-client";
import { ReceiptWorker, SCHEMA, transact, transactJson } from "holdfast-client/receipts";
import pg from "pg";
import { PrismaClient } from "./generated/client.js";

const [address = "", connectionString] = process.argv.slice(2);
const logged: string[] = [];
const store = { nodes: [address], log: (message: string) => void logged.push(message) };
const client = new Client(store);
const worker = new ReceiptWorker(store, "test", { endpoints: ["orders"], since: new Date(0) });
const pool = new pg.Pool({ connectionString }).on("error", () => {});
const prisma = new PrismaClient({ adapter: new PrismaPg(pool), transactionOptions: { timeout: 60_000, maxWait: 60_000 } });
const db = drizzle(pool);
const orders = pgTable("orders", { id: bigserial({ mode: "bigint" }).notNull(), key: text().notNull() });
await pool.query(`${SCHEMA}; CREATE TABLE orders (id bigserial PRIMARY KEY, key text NOT NULL)`);
after(() => pool.end());

type Order = (execution: Execution, beforeCommit?: () => unknown) => Promise<bigint>;
const crash = () => Promise.reject(new Error("crash"));
const idsOf = async (key: string) => (await prisma.order.findMany({ where: { key } })).map(({ id }) => id);
const run = (key: string, effect: (execution: Execution) => unknown) => client.run(key, null, effect, { endpoint: "orders", leaseMs: 600_000 });

/** Ends the lease of an attempt, and returns what the worker makes of its key. */
async function recover({ tenant, key, token }: Execution): Promise<string | undefined> {
  const body = JSON.stringify({ tenant, key, token, lease_ms: 50 });
  await fetch(`http://${address}/v1/extend`, { method: "POST", headers: { "content-type": "application/json" }, body });
  await assert.rejects(run(key, crash), /outcome_unknown/);
  return (await worker.recover(pool)).find((recovery) => recovery.key === key)?.status;
}

/** Runs an attempt that does not complete its key. */
async function abandoned(effect: (execution: Execution) => Promise<unknown>): Promise<Execution> {
  let begun!: Execution;
  const running = run(newKey(), (execution) => {
    begun = execution;
    return effect(execution).then(crash);
  });
  await assert.rejects(running, { message: "crash" });
  return begun;
}

const withPrisma: Order = (execution, beforeCommit) =>
  transactJson(prisma, execution, async (tx) => {
    const { id } = await tx.order.create({ data: { key: execution.key } });
    await beforeCommit?.();
    return id;
  });

const withDrizzle: Order = (execution, beforeCommit) =>
  transactJson(db, execution, async (tx) => {
    const [{ id }] = await tx.transaction((nested) => nested.insert(orders).values({ key: execution.key }).returning());
    await beforeCommit?.();
    return id;
  });

const INSERT = "INSERT INTO orders (key) VALUES ($1) RETURNING id";
const withPool: Order = (execution, beforeCommit) =>
  transactJson(pool, execution, async (connection) => {
    const { rows } = await connection.query(INSERT, [execution.key]);
    await beforeCommit?.();
    return BigInt(rows[0].id);
  });

for (const [name, order] of Object.entries({ withPrisma, withDrizzle })) {
  test(`${name}: a crash before or after the commit leaves one order`, async () => {
    for (const beforeCommit of [crash, undefined]) {
      const execution = await abandoned((execution) => order(execution, beforeCommit));
      assert.equal(await recover(execution), beforeCommit ? "released" : "completed");
      assert.deepEqual([(await run(execution.key, order)).value], await idsOf(execution.key));
    }
  });

  test(`${name}: a stalled transaction is ended, and the receipt is read`, async () => {
    const execution = await abandoned((execution) => assert.rejects(order(execution, () => order(execution))));
    assert.equal(await recover(execution), "completed");
    assert.deepEqual([(await run(execution.key, crash)).value], await idsOf(execution.key));
  });

  test(`${name}: a second transaction is an error, and is not skipped`, async () => {
    const key = newKey();
    await run(key, async (execution) => {
      await order(execution);
      await assert.rejects(order(execution), /has one receipt/);
    });
    assert.equal((await idsOf(key)).length, 1);
  });
}

test("the isolation level applies", async () => {
  const show = "SHOW transaction_isolation";
  const options = { isolation: "repeatable read" } as const;
  for (const effect of [
    (execution: Execution) => transactJson(prisma, execution, (tx) => tx.$queryRawUnsafe(show), options),
    (execution: Execution) => transactJson(db, execution, async (tx) => (await tx.execute(show)).rows, options),
  ])
    assert.deepEqual((await run(newKey(), effect)).value, [{ transaction_isolation: "repeatable read" }]);
});

test("Drizzle's transaction on a bare connection holds the key", async () => {
  const execution = await abandoned((execution) => {
    const ordering = transactJson(pool, execution, (bare) => drizzle(bare).transaction(async (tx) => void (await tx.insert(orders).values({ key: execution.key }))));
    return assert.rejects(ordering, /ended its transaction/);
  });
  assert.equal(await recover(execution), "failed");
});

test("work that never uses its transaction is logged", async () => {
  for (const database of [pool, prisma, db]) {
    logged.length = 0;
    await run(newKey(), (execution) => transactJson<unknown, unknown>(database, execution, () => prisma.order.count()));
    assert.match(logged.join(), /did not use its transaction/);
  }
});

const extended = prisma.$extends({ query: { $allOperations: ({ args, query }) => query(args) } });
const writesBeside: Record<string, [Order, (key: string) => unknown]> = {
  "a model of Prisma": [withPrisma, (key) => prisma.order.create({ data: { key } })],
  "an extension of Prisma": [withPrisma, (key) => extended.order.createMany({ data: [{ key }] })],
  "a raw query of Prisma": [withPrisma, (key) => prisma.$queryRaw`WITH new AS (INSERT INTO orders (key) VALUES (${key})) SELECT 1`],
  "a batch of Prisma": [withPrisma, (key) => prisma.$transaction([prisma.order.count(), prisma.order.create({ data: { key } })])],
  "another transaction of Prisma": [withPrisma, (key) => prisma.$transaction((other) => other.order.create({ data: { key } }))],
  Drizzle: [withDrizzle, (key) => db.insert(orders).values({ key })],
  "another transaction of Drizzle": [withDrizzle, (key) => db.transaction((other) => other.insert(orders).values({ key }))],
  "a plain pool": [withPool, (key) => pool.query(INSERT, [key])],
  "another connection of a plain pool": [withPool, (key) => pool.connect().then((other) => other.query(INSERT, [key]).finally(() => other.release()))],
  "Prisma on a plain pool": [withPool, (key) => prisma.order.create({ data: { key } })],
};
for (const [name, [order, write]] of Object.entries(writesBeside)) {
  test(`a write beside the transaction is refused: ${name}`, async () => {
    const isRefusal = (error: Error) => /beside its transaction/.test(`${error} ${error.cause}`);
    const execution = await abandoned((execution) => assert.rejects(order(execution, () => write(execution.key)), isRefusal));
    assert.deepEqual([await recover(execution), await idsOf(execution.key)], ["released", []]);
  });

  test(`reads, other requests and later writes pass: ${name}`, async () => {
    const key = newKey();
    const otherRequest = AsyncResource.bind(async () => await write(key));
    let later = crash as () => Promise<unknown>;
    await run(key, (execution) =>
      order(execution, async () => {
        await Promise.all([idsOf(key), db.select().from(orders).for("update"), otherRequest()]);
        later = AsyncResource.bind(async () => await write(key));
      }),
    );
    await later();
    assert.equal((await idsOf(key)).length, 3);
  });
}

test("an extended client of Prisma writes in a nested transaction", async () => {
  const key = newKey();
  const { value } = await run(key, (execution) =>
    transactJson(extended, execution, (tx) => tx.$transaction(async (nested) => (await nested.order.create({ data: { key } })).id)),
  );
  assert.deepEqual([value], await idsOf(key));
});

test("a receipt within a step does not let the response of an unfinished saga be stored", async () => {
  const saga = new Saga<null>("order", async (steps) => {
    await steps.step("order", async () => void (await withPool(currentExecution() as Execution)));
    return steps.step("ship", () => new Promise<never>(() => leave()));
  });
  let leave = () => {};
  const impatient = (execution: Execution) =>
    new Promise<void>((resolve) => {
      leave = resolve;
      void saga.run(execution, null);
    });
  await assert.rejects(run(newKey(), impatient), /let its key lapse/);
});

test("work writes nothing after a statement that rolls back", async () => {
  const key = newKey();
  const inPrisma = (execution: Execution) =>
    transactJson(prisma, execution, (tx) => tx.$executeRaw`ROLLBACK`.then(() => tx.order.create({ data: { key } })));
  const inDrizzle = (execution: Execution) =>
    transactJson(db, execution, (tx) => tx.execute("ROLLBACK").then(() => tx.insert(orders).values({ key }).returning()));
  for (const effect of [inPrisma, inDrizzle]) await assert.rejects(run(newKey(), effect), /its transaction/);
  assert.deepEqual(await idsOf(key), []);
});

test("a transaction that is already open is refused", async () => {
  const within = (tx: unknown) => transact(tx as never, undefined, crash);
  await assert.rejects(prisma.$transaction(within), TypeError);
  await assert.rejects(db.transaction(within), TypeError);
});

/** Sends a statement that fails as soon as the receipt is written, as work does that was not awaited. */
async function failAfterReceipt(key: string, send: (statement: string) => PromiseLike<unknown>): Promise<void> {
  for (;;) await send(`SELECT 1 / count(*)::int FROM holdfast_receipts WHERE key = '${key}' AND status IS NULL`);
}

const withLateFailure: Record<string, (execution: Execution) => Promise<unknown>> = {
  pg: (execution) => transactJson(pool, execution, async (tx) => void failAfterReceipt(execution.key, (sql) => tx.query(sql)).catch(() => {})),
  Drizzle: (execution) => transactJson(db, execution, async (tx) => void failAfterReceipt(execution.key, (sql) => tx.execute(sql)).catch(() => {})),
  Prisma: (execution) => {
    let afterQuery: (() => Promise<unknown>) | undefined;
    const audited = prisma.$extends({ query: { $queryRawUnsafe: ({ args, query }) => query(args).finally(() => afterQuery?.()) } });
    return transactJson(audited, execution, async (tx) => {
      afterQuery = () => tx.$executeRaw`SELECT 1/0`.catch(() => {});
    });
  },
};
for (const [name, effect] of Object.entries(withLateFailure)) {
  test(`${name}: a commit that PostgreSQL turns into a rollback is no success`, async () => {
    const execution = await abandoned((execution) => assert.rejects(effect(execution), /rolled back/));
    assert.equal(await recover(execution), "released");
  });
}
