// A worker process of bullmq.test.ts: `node bullmq-worker.js STORE REDIS_PORT QUEUE`. Its effects are a list in Redis.

import { setTimeout as sleep } from "node:timers/promises";
import { type Job, Worker } from "bullmq";
import { Redis } from "ioredis";
import { processor } from "../src/adapters/bullmq.js";
import { Client, type Execution } from "../src/index.js";

/** `fault` happens in the first execution of the order. */
export interface Order {
  id: number;
  fault?: "dies-before" | "dies-after" | "outlasts-lock" | "outlasts-lease" | undefined;
}

const LEASE_MS = 1000;
const [store = "", port, queue = ""] = process.argv.slice(2);
const client = new Client({ nodes: [store] });
const connection = { host: "127.0.0.1", port: Number(port) };
const redis = new Redis(connection);

async function handler(job: Job<Order>, { possibleDuplicate }: Execution): Promise<number> {
  const { id } = job.data;
  const fault = (await redis.sadd(`${queue}-begun`, id)) ? job.data.fault : undefined;
  if (fault === "dies-before") process.kill(process.pid, "SIGKILL");
  if (fault === "outlasts-lease") Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2 * LEASE_MS);
  // `ats` counts the deliveries of a job.
  while (fault === "outlasts-lock" && Number(await redis.hget(`bull:${queue}:${job.id}`, "ats")) <= job.attemptsStarted)
    await sleep(50);
  if (fault?.startsWith("outlasts")) await redis.incr(`${queue}-outlasted`);
  const serial = await redis.rpush(`${queue}-effects`, JSON.stringify({ id, possibleDuplicate }));
  if (fault === "dies-after") process.kill(process.pid, "SIGKILL");
  return serial;
}

const correct = processor(client, { key: (job) => job.data.id, leaseMs: LEASE_MS, repeatable: true }, handler);
/** It takes the key from the job's id, and acknowledges whatever the decision is. */
const planted = async (job: Job<Order>) =>
  void (await client.consume(`${job.id}`, null, (execution) => handler(job, execution), { leaseMs: 600_000 }));

new Worker<Order>(queue, queue === "planted" ? planted : correct, {
  connection,
  concurrency: queue === "planted" ? 1 : 4,
  lockDuration: 500,
  skipLockRenewal: true,
  stalledInterval: 200,
  maxStalledCount: 1000,
}).on("error", () => {});
process.on("disconnect", () => process.exit());
