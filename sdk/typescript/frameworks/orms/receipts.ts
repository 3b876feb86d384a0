// Receipts with Prisma and Drizzle. test/orms.ts compiles this against the packed package, and runs it with the
// addresses of a store that holds lapsed keys, and of a database.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { PrismaPg } from "@prisma/adapter-pg";
import { drizzle } from "drizzle-orm/node-postgres";
import { bigserial, pgTable, text } from "drizzle-orm/pg-core";
import { Client, type Execution, newKey } from "holdfast-client";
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

for (const [name, order] of Object.entries({ withPrisma, withDrizzle })) {
  test(`${name}: a crash before or after the commit leaves one order`, async () => {
    for (const beforeCommit of [crash, undefined]) {
      const execution = await abandoned((execution) => order(execution, beforeCommit));
      assert.equal(await recover(execution), beforeCommit ? "released" : "completed");
      assert.deepEqual([(await run(execution.key, order)).value], await idsOf(execution.key));
    }
  });

  test(`${name}: a stalled transaction is ended, and the receipt is read`, async () => {
    await run(newKey(), async (execution) => {
      await assert.rejects(order(execution, () => order(execution)));
      assert.deepEqual(await idsOf(execution.key), [await order(execution, crash)]);
    });
    assert.deepEqual(logged, []);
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

test("work that bypasses its transaction is logged", async () => {
  for (const database of [pool, prisma, db]) {
    logged.length = 0;
    await run(newKey(), (execution) => transactJson<unknown, unknown>(database, execution, () => prisma.order.create({ data: { key: "bypass" } })));
    assert.match(logged.join(), /did not use its transaction/);
  }
});

test("a transaction that is already open is refused", async () => {
  const within = (tx: unknown) => transact(tx as never, undefined, crash);
  await assert.rejects(prisma.$transaction(within), TypeError);
  await assert.rejects(db.transaction(within), TypeError);
});
