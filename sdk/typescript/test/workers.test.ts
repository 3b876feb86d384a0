// Workers of BullMQ as processes: the guide's one under a stop, and a broken one beside healthy ones.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { Queue } from "bullmq";
import { Client } from "../src/index.js";
import { blocksOf, foldsOf } from "./guides.js";
import { atEnd, eventually, PACKAGE, start, startRedis, startStore, stop, temporaryFolder } from "./support.js";

const store = await startStore();
const client = new Client({ nodes: [store.address] });
const connection = { host: "127.0.0.1", port: await startRedis() };
const recipe = blocksOf(foldsOf("../consumers.md")).find(({ file }) => file === "worker.mjs")?.code ?? assert.fail();
const SLOW = "await new Promise((resolve) => setTimeout(resolve, 50));";

/** Starts the guide's worker on the queue and the tenant `name`. Its handler begins with the code `work`. */
async function startWorker(name: string, work: string) {
  // Within the package, the worker finds it by its name.
  const folder = temporaryFolder(join(PACKAGE, "dist"));
  const code = recipe
    .replace('["127.0.0.1:7400"]', `["${store.address}"], defaultTenant: "${name}"`)
    .replace("6379", `${connection.port}`)
    .replace('"orders", charge, {', `"${name}", charge, { concurrency: 3,`)
    .replace("  return ", `${work} return `);
  writeFileSync(join(folder, "worker.mjs"), code);
  return (await start(process.execPath, ["worker.mjs"], /working/, folder)).child;
}

async function queueWith(name: string, length: number): Promise<Queue> {
  const queue = new Queue(name, { connection });
  atEnd(() => queue.close());
  await queue.addBulk(Array.from({ length }, (_, order) => ({ name: "charge", data: { order } })));
  return queue;
}

const statesOf = async (tenant: string) => (await Array.fromAsync(client.list(tenant))).map(({ state }) => state);

for (const signal of ["SIGINT", "SIGTERM"] as const)
  test(`${signal} under load holds no key`, async () => {
    const name = signal.toLowerCase();
    const [queue, worker] = [await queueWith(name, 2000), await startWorker(name, SLOW)];
    await eventually(async () => (await queue.getCompletedCount()) >= 10);
    assert.equal(await stop(worker, signal), 0);
    assert.deepEqual(await statesOf(name), Array(await queue.getCompletedCount()).fill("completed"));
    assert.ok((await queue.getWaitingCount()) > 0);
  });

test("a broken worker is paused, and leaves the backlog to the healthy ones", async (t) => {
  const [name, length] = ["broken", 600];
  const broken = await startWorker(name, 'throw new Error("no database");');
  const healthy = [await startWorker(name, SLOW), await startWorker(name, SLOW)];
  const [queue, began] = [await queueWith(name, length), performance.now()];
  const isDone = async () => {
    const keys = await Array.fromAsync(client.list(name));
    return keys.length === length && keys;
  };
  await eventually(async () => (await queue.getWaitingCount()) === 0);
  await eventually(isDone);
  await Promise.all([broken, ...healthy].map((worker) => stop(worker)));
  const seconds = (performance.now() - began) / 1000;
  const held = (await statesOf(name)).filter((state) => state !== "completed").length;
  const postponed = (await queue.getCompleted()).reduce((sum, job) => sum + job.attemptsStarted - 1, 0);
  t.diagnostic(JSON.stringify({ seconds, held, postponed }));
  assert.equal(await queue.getFailedCount(), 0);
  assert.ok(held >= 5 && held <= 25, `${held} keys are held`);
  // Each of the nine slots returns at most one job in a second.
  assert.ok(postponed > 0 && postponed <= 9 * (seconds + 1), `${postponed} jobs were postponed`);
});
