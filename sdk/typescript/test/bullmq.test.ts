// BullMQ with Redis and worker processes. With HOLDFAST_SOAK_OUT there are 1,000 orders, and the figures go there.

import assert from "node:assert/strict";
import { type ChildProcess, fork } from "node:child_process";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { describe, test } from "node:test";
import {
  DelayedError,
  type Job,
  Queue,
  RateLimitError,
  UnrecoverableError,
  WaitingChildrenError,
  Worker,
} from "bullmq";
import { Redis } from "ioredis";
import { processor } from "../src/adapters/bullmq.js";
import { Client, NotNow } from "../src/index.js";
import type { Order } from "./bullmq-worker.js";
import { atEnd, eventually, seededRandom, startRedis, startStore, stop } from "./support.js";

const SOAK_OUT = process.env.HOLDFAST_SOAK_OUT;
const FAULTS = ["outlasts-lock", "dies-before", "dies-after", "outlasts-lease"] as const;
const store = await startStore();
const client = new Client({ nodes: [store.address], log() {} });
const connection = { host: "127.0.0.1", port: await startRedis() };
const redis = new Redis(connection);
atEnd(() => redis.disconnect());

function openQueue(name: string): Queue {
  const queue = new Queue(name, { connection });
  atEnd(() => queue.close());
  return queue;
}

async function claimOf(tenant: string, key: string) {
  await eventually(async () => (await client.lookup(tenant, key))?.state === "outcome_unknown");
  const claim = await client.claim({ tenant, key, worker: "test" });
  assert.ok(claim.outcome === "claimed");
  return claim.grant;
}

/** Works off a job for each entry. Workers that die are replaced, and one is killed after every 50 jobs. */
async function workOff(name: string, orders: Order[], processes: number, random: (below: number) => number) {
  const queue = openQueue(name);
  await queue.addBulk(orders.map((data) => ({ name: "charge", data })));
  const spawn = () => fork(new URL("bullmq-worker.js", import.meta.url), [store.address, `${connection.port}`, name]);
  const workers = Array.from({ length: processes }, spawn);
  let [kills, done] = [0, 0];
  const hasProgressed = async () => {
    for (const [index, { exitCode, signalCode }] of workers.entries()) {
      assert.equal(exitCode, null);
      if (!signalCode) continue;
      kills++;
      workers[index] = spawn();
    }
    const before = done;
    done = await queue.getJobCountByTypes("completed", "failed");
    if (Math.floor(done / 50) > Math.floor(before / 50))
      await stop(workers[random(processes)] as ChildProcess, "SIGKILL");
    return done > before;
  };
  try {
    while (done < orders.length) await eventually(hasProgressed);
  } finally {
    await Promise.all(workers.map((worker) => stop(worker)));
  }
  const jobs = await queue.getCompleted();
  const effects = (await redis.lrange(`${name}-effects`, 0, -1)).map((line) => JSON.parse(line));
  const ids = [...new Set(orders.map(({ id }) => id))];
  const effectsOf = (id: number) => effects.filter((effect) => effect.id === id);
  const findings = {
    failed: await queue.getFailedCount(),
    lost: ids.filter((id) => effectsOf(id).length === 0),
    twiceWithoutFlag: ids.filter((id) => effectsOf(id).filter((effect) => !effect.possibleDuplicate).length > 1),
  };
  const stalled = jobs.filter((job) => job.stalledCounter > 0).length;
  const outlasted = Number(await redis.get(`${name}-outlasted`));
  const flagged = effects.filter((effect) => effect.possibleDuplicate).length;
  return {
    findings,
    figures: { orders: ids.length, jobs: jobs.length, kills, stalled, outlasted, effects: effects.length, flagged },
  };
}

describe("BullMQ", { concurrency: true }, () => {
  test("no job is lost, and none runs twice without a flag", async (t) => {
    const [length, period] = SOAK_OUT ? [1000, 10] : [20, 5];
    // One kind of fault after the other: a death would end the slow jobs beside it.
    const orders = Array.from({ length }, (_, id) => ({
      id,
      fault: id % period ? undefined : FAULTS[Math.floor((id / length) * FAULTS.length)],
    }));
    const someTwice = orders.flatMap((order) => (order.id % 7 === 1 ? [order, order] : [order]));
    const random = seededRandom((message) => t.diagnostic(message));
    const { findings, figures } = await workOff("orders", someTwice, SOAK_OUT ? 3 : 2, random);
    const report = JSON.stringify({ ...figures, ...findings });
    t.diagnostic(report);
    if (SOAK_OUT) writeFileSync(join(SOAK_OUT, "bullmq.json"), `${report}\n`);
    assert.deepEqual(findings, { failed: 0, lost: [], twiceWithoutFlag: [] });
    assert.ok(figures.kills > 0 && figures.stalled > 0 && figures.flagged > 0);
  });

  test("the check finds the bugs of a planted consumer", async () => {
    const { findings } = await workOff("planted", [{ id: 1, fault: "dies-before" }, { id: 2 }, { id: 2 }], 1, () => 0);
    assert.deepEqual(findings, { failed: 0, lost: [1], twiceWithoutFlag: [2] });
  });

  test("a job that outlasts its lock waits for its first execution", async () => {
    const queue = openQueue("slow");
    const job = await queue.add("charge", { id: 1 });
    let runs = 0;
    const once = processor(client, { key: (job) => job.data.id }, async () => {
      runs++;
      await eventually(() => job.isDelayed());
    });
    const locks = { lockDuration: 500, skipLockRenewal: true, stalledInterval: 200, maxStalledCount: 1000 };
    const worker = new Worker(queue.name, once, { connection, concurrency: 2, ...locks }).on("error", () => {});
    atEnd(() => worker.close());
    await eventually(() => job.isCompleted());
    assert.equal(runs, 1);
  });

  test("the NotNow of an inner job flags the outer one, and uses no attempt", async () => {
    const queue = openQueue("nested");
    const busy = new NotNow(0);
    const charges: boolean[] = [];
    const mails: boolean[] = [];
    const once = processor(
      client,
      { key: (job) => job.data, leaseMs: 600_000, repeatable: true },
      async (_job, execution) => {
        charges.push(execution.possibleDuplicate);
        await client.run("mail", null, (inner) => mails.push(inner.possibleDuplicate) > 2 || Promise.reject(busy));
      },
    );
    const worker = new Worker(queue.name, once, { connection });
    atEnd(() => worker.close());
    const job = await queue.add("charge", 7);
    await eventually(() => job.isCompleted());
    assert.deepEqual({ charges, mails }, { charges: [false, true, true], mails: [false, false, false] });
  });

  test("a job that postpones itself does not wait for its lease", async () => {
    const queue = openQueue("postponed");
    const flags: Record<string, boolean[]> = { delayed: [], limited: [], parent: [], released: [] };
    const once = processor(
      client,
      { key: (job: Job) => job.data, leaseMs: 600_000, repeatable: true },
      async (job, execution, token) => {
        if (flags[job.name]?.push(execution.possibleDuplicate) !== 1) return;
        if (job.name === "limited") {
          await queue.rateLimit(1);
          throw new RateLimitError();
        }
        if (job.name === "parent") {
          await queue.add("child", 7, { parent: { id: job.id ?? "", queue: job.queueQualifiedName } });
          await job.moveToWaitingChildren(token ?? "");
          throw new WaitingChildrenError();
        }
        if (job.name === "released") execution.setDisposition("released");
        await job.moveToDelayed(Date.now(), token);
        throw new DelayedError();
      },
    );
    const worker = new Worker(queue.name, once, { connection, limiter: { max: 1000, duration: 1 } });
    atEnd(() => worker.close());
    const jobs = await queue.addBulk(Object.keys(flags).map((name) => ({ name, data: 7 })));
    for (const job of jobs) await eventually(() => job.isCompleted());
    const flagged = [false, true];
    assert.deepEqual(flags, { delayed: flagged, limited: flagged, parent: flagged, released: [false, false] });
  });

  test("a job runs in each queue, and fails with the key of another prefix", async () => {
    let runs = 0;
    const deliver = async (prefix: string, name: string, sharedKeys?: boolean) => {
      const queue = new Queue(name, { connection, prefix });
      atEnd(() => queue.close());
      const once = processor(client, { key: (job: Job) => job.id ?? "", sharedKeys }, () => ++runs);
      return once(await queue.add("handle", 7, { jobId: "first" }));
    };
    assert.equal(await deliver("billing", "events"), 1);
    assert.equal(await deliver("billing", "audits"), 2);
    assert.equal(await deliver("billing", "events"), 1);
    const refusal = { name: "UnrecoverableError", message: /billing:events.*sharedKeys/ };
    await assert.rejects(deliver("mail", "events"), refusal);
    assert.equal(await deliver("mail", "events", true), 1);
    // The results of 0.3.0 name no queue.
    await client.run("earlier:handle:first", 7, () => "stored");
    assert.equal(await deliver("mail", "earlier"), "stored");
  });

  test("a held job outlasts removeOnFail and its one attempt, and runs after the verdict", async () => {
    const [queue, runs, tenant] = [openQueue("held"), [] as string[], "held"];
    const once = processor(client, { tenant, key: (job: Job) => job.data, leaseMs: 1000 }, async (job, _, token) => {
      if (runs.includes(job.name)) return runs.push(job.name);
      runs.push(job.name);
      if (job.name === "limited") throw new RateLimitError();
      if (job.name !== "delayed") throw new UnrecoverableError("no mail was sent");
      await job.moveToDelayed(Date.now(), token);
      throw new DelayedError();
    });
    const worker = new Worker(queue.name, once, { connection });
    atEnd(() => worker.close());
    const names = ["delayed", "executed", "limited", "throws"];
    const jobs = await queue.addBulk(names.map((name) => ({ name, data: 7, opts: { removeOnFail: true } })));
    for (const job of jobs) {
      const found = async () => (await queue.getJob(job.id ?? "")) ?? assert.fail("the job is gone");
      const reason = await eventually(async () => (await found()).failedReason);
      assert.match(reason, /waits \d+ s for a verdict.*NotNow.*repeatable/);
      const claim = await claimOf(tenant, `held:${job.name}:7`);
      if (job.name === "executed") await claim.complete({ status: 200, body: '"paid"' });
      else assert.ok(await client.resolveNotExecuted(claim, "test", "test"));
    }
    for (const job of jobs) await eventually(() => job.isCompleted());
    assert.deepEqual(runs.sort(), ["delayed", "delayed", "executed", "limited", "limited", "throws", "throws"]);
    assert.equal((await queue.getJob(jobs[1]?.id ?? ""))?.returnvalue, "paid");
  });

  test("the pauses of a held job grow to five minutes, and keep its error", async () => {
    const queue = openQueue("pauses");
    const fail = () => Promise.reject(new Error("no mail was sent"));
    const once = processor(client, { tenant: "pauses", key: (job: Job) => job.data, lapseFor: [Error] }, fail);
    const worker = new Worker(queue.name, once, { connection });
    atEnd(() => worker.close());
    const [job, pauses] = [await queue.add("charge", 7), [] as number[]];
    while (pauses.length < 9) {
      await eventually(() => job.isDelayed());
      const { delay, failedReason, attemptsMade } = (await queue.getJob(job.id ?? "")) ?? assert.fail();
      assert.match(`${attemptsMade} ${failedReason}`, /^0 .*no mail was sent/);
      pauses.push(delay / 1000);
      await eventually(async () => (await client.lookup("pauses", "pauses:charge:7"))?.state === "outcome_unknown");
      await job.promote();
    }
    assert.deepEqual(pauses, [4, 8, 16, 32, 64, 128, 256, 300, 300]);
  });

  test("a job outlasts two killed workers with the default maxStalledCount", async () => {
    const queue = openQueue("killed");
    const job = await queue.add("charge", 7, { removeOnFail: true });
    const locks = { lockDuration: 1000, stalledInterval: 200 };
    const options = { tenant: "killed", key: (job: Job) => job.data, leaseMs: 1000, workLimitMs: 0 };
    const startWorker = (work: () => unknown) => {
      const worker = new Worker(queue.name, processor(client, options, work), { connection, ...locks });
      atEnd(() => worker.close(true));
      return worker;
    };
    for (const _ of ["first", "second"]) {
      const begun = Promise.withResolvers<void>();
      const dying = startWorker(() => new Promise(() => begun.resolve()));
      await job.promote().catch(() => {});
      await begun.promise;
      await dying.close(true);
      const next = startWorker(assert.fail);
      await eventually(async () => {
        const found = (await queue.getJob(job.id ?? "")) ?? assert.fail("the job is gone");
        return found.delay >= 4000;
      });
      await next.close();
      assert.ok(await client.resolveNotExecuted(await claimOf("killed", "killed:charge:7"), "test", "test"));
    }
    startWorker(() => "paid");
    await eventually(() => job.isCompleted());
  });

  test("waiting uses no attempt, an exception one, and a dead letter all", async () => {
    const queue = openQueue("endings");
    let waits = 0;
    const once = processor(
      client,
      { key: (job: Job) => job.data.id, leaseMs: 1000, repeatable: true },
      (job, execution) => {
        if (job.name === "waits" && waits++ < 3) throw new NotNow(0);
        if (job.name === "throws" && job.attemptsMade === 0) throw new Error("it fails");
        return job.name === "throws" ? execution.possibleDuplicate : execution.key;
      },
    );
    const worker = new Worker(queue.name, once, { connection });
    atEnd(() => worker.close());
    const endOf = async (name: string, data: object) => {
      const { id = "" } = await queue.add(name, data, { attempts: 2 });
      const job = await eventually(() => queue.getJob(id).then((job) => (job?.finishedOn ? job : undefined)));
      return `${job.attemptsMade} ${job.returnvalue ?? job.failedReason}`;
    };
    assert.equal(await endOf("waits", { id: 1 }), "1 endings:waits:1");
    assert.equal(await endOf("throws", { id: 1 }), "2 true");
    assert.match(await endOf("waits", { id: 1, more: 2 }), /^1 .*mismatch/);
    assert.match(await endOf("waits", {}), /^1 .*part 3 of the key is missing/);
  });
});
