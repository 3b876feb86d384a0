// Decisions for messages, idempotent functions, and the store for tests.

import assert from "node:assert/strict";
import { readdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { PassThrough } from "node:stream";
import { test } from "node:test";
import { pathToFileURL } from "node:url";
import { Hono } from "hono";
import pg from "pg";
import { processor } from "../src/adapters/bullmq.js";
import { idempotency } from "../src/adapters/hono.js";
import {
  Client,
  type Decision,
  type Execution,
  KeyError,
  NoResultError,
  NotNow,
  newKey,
  type RunOptions,
  Saga,
} from "../src/index.js";
import { transact } from "../src/receipts.js";
import { startStore } from "../src/testing.js";
import { atEnd, closedAddress, eventually, type Json, run, scriptedNode, temporaryFolder } from "./support.js";

const { address, client, stop } = await startStore();
atEnd(stop);
const never = () => assert.fail("the handler was called");
const shown = ({ action, reason }: Decision<unknown>) => `${action} ${reason}`;

test("a message is acknowledged only after its execution", async () => {
  const value = "later in_progress";
  const first = await client.consume("m", 1, async () => shown(await client.consume("m", 1, never)));
  assert.deepEqual(first, { action: "acknowledge", reason: "executed", value });
  assert.deepEqual(await client.consume("m", 1, never), { action: "acknowledge", reason: "replayed", value });
  await client.consume("large", 1, () => "x".repeat(1_100_000));
  assert.equal(shown(await client.consume("large", 1, never)), "acknowledge replay_unavailable");
});

test("an erased result is passed on to neither a caller nor the parent of a job", async () => {
  const request = { method: "POST", path: "/", headers: { "content-type": "application/json" }, body: "7" };
  const reserved = await client.reserve({ tenant: "default", key: "orders:charge:7", endpoint: "default", request });
  assert.ok(reserved.outcome === "granted");
  const headers = { "holdfast-replay-unavailable": "size-exceeded", "holdfast-withheld": "erased" };
  await reserved.grant.complete({ status: 200, headers });
  const charge = processor(client, { key: (job) => job.data }, never);
  const job = { queueName: "orders", name: "charge", data: 7, moveToDelayed: never };
  assert.equal(await charge(job), undefined);
  await assert.rejects(charge({ ...job, parentKey: "bull:orders:1" }), /UnrecoverableError: .*replay_unavailable/);
  const reason = { outcome: "replay_unavailable", withheld: "erased" };
  await assert.rejects(client.run("orders:charge:7", 7, never), { reason });
});

test("a message that no delivery can execute is a dead letter", async () => {
  await client.consume("d", 1, () => {});
  assert.equal(shown(await client.consume("d", 2, never)), "dead_letter mismatch");
  for (const key of ["", "a b", undefined] as Json[])
    assert.equal(shown(await client.consume(key, 1, never)), "dead_letter invalid");
  assert.equal(shown(await client.consume("huge", "x".repeat(1_600_000), never)), "dead_letter invalid");
});

test("a handler that threw is held, and its message is a dead letter that names both ways out", async () => {
  const error = new Error("failed");
  const decision = await client.consume("held", 1, () => Promise.reject(error), { lapseFor: [Error] });
  assert.deepEqual(decision, { action: "dead_letter", reason: "handler_failed", error });
  const next: Json = await client.consume("held", 1, never, { waitMs: 10_000 });
  assert.equal(shown(next), "dead_letter outcome_unknown");
  assert.match(next.error.message, /NotNow.*repeatable.*holdfast ctl key resolve/);
  assert.equal(shown(await client.consume("not-held", 1, () => Promise.reject(new NotNow()))), "later not_now");
});

test("a held job of a sandboxed processor is delayed for longer with each delivery", async () => {
  const fail = () => Promise.reject(new Error("it fails"));
  const [charge, pauses] = [
    processor(client, { key: (job) => job.data, lapseFor: [Error], waitMs: 10_000 }, fail),
    [] as number[],
  ];
  const moveToDelayed = async (at: number) => void pauses.push(Math.round((at - Date.now()) / 1000));
  for (const attemptsStarted of [1, 2, 3, 2000]) {
    const job = { queueName: "sandbox", name: "charge", data: 7, attemptsStarted, moveToDelayed };
    await assert.rejects(charge(job), { name: "DelayedError" });
  }
  assert.deepEqual(pauses, [4, 8, 16, 300]);
});

test("a result that has yet to do its work is an error, and completes no key", async () => {
  function* pay() {
    yield never();
  }
  async function* payLater() {
    yield never();
  }
  for (const effect of [pay, payLater] as Json[]) {
    assert.throws(() => client.idempotent("lazy", effect, { key: () => 1 }), /generator/);
    assert.throws(() => processor(client, { key: () => 1 }, effect), /generator/);
    for (const method of ["run", "consume"] as const)
      await assert.rejects(client[method]("lazy", 1, effect), /generator/);
  }
  assert.equal(await client.lookup("default", "lazy"), undefined);
  const iterable = { [Symbol.asyncIterator]: payLater };
  for (const result of [
    pay(),
    payLater(),
    iterable,
    new PassThrough(),
    new ReadableStream(),
    never,
    [Promise.resolve()],
  ]) {
    const [key, ofSaga] = [newKey(), newKey()];
    await assert.rejects(
      client.run(key, 1, () => result),
      /its work is not done/,
    );
    assert.notEqual((await client.lookup("default", key))?.state, "completed");
    const saga = new Saga("lazy", (steps) => steps.step("pay", () => result).then(() => ({ status: 200 })));
    assert.equal((await client.runSaga(ofSaga, saga, 1)).status, "suspended");
  }
  const page = { ...iterable, data: [1], next: null };
  assert.deepEqual((await client.run("page", 1, () => page)).value, { data: [1], next: null });
});

test("the retry of a repeatable handler that threw is flagged, unless it did nothing", async () => {
  const errors = { not_now: new NotNow(), handler_failed: new NoResultError({ outcome: "replay_unavailable" }) };
  for (const [reason, error] of Object.entries(errors)) {
    const decision = await client.consume(reason, 1, () => Promise.reject(error), { leaseMs: 1500, repeatable: true });
    assert.deepEqual(decision, { action: "later", reason, delayMs: 1000, error });
    const { value } = await client.run(reason, 1, (execution) => execution.possibleDuplicate, { repeatable: true });
    assert.equal(value, reason === "handler_failed");
  }
});

test("the other outcomes, and a store that is away", async () => {
  const outcomes = ["outcome_unknown", "in_doubt", "superseded", "limited", "expired"];
  const facts = { attempt: 1, retry_after_ms: 5, epoch: 1 };
  const { address } = await scriptedNode(({ body }) => ({ outcome: body.key, limit: body.endpoint, ...facts }));
  const scripted = new Client({ nodes: [address] });
  for (const outcome of outcomes)
    assert.equal(
      shown(await scripted.consume(outcome, 1, never)),
      `${["expired", "outcome_unknown"].includes(outcome) ? "dead_letter" : "later"} ${outcome}`,
    );
  assert.equal(shown(await scripted.consume("limited", 1, never, { endpoint: "attempts" })), "dead_letter limited");
  const away = new Client({ nodes: [await closedAddress()], attempts: 1 });
  assert.equal(shown(await away.consume("k", 1, never)), "later store_failed");
  assert.equal(shown(await client.consume("k", 1, never, { tenant: "no tenant" })), "later store_failed");
});

test("a function runs once for the key of its arguments", async () => {
  function add(this: { sum: number }, _id: string, amount: number) {
    this.sum += amount;
    return this.sum;
  }
  const till = {
    sum: 0,
    add: client.idempotent("add", add, { key: (id) => id }),
    tip: client.idempotent("tip", add, { key: (id) => [id, 7n], payload: () => null }),
  };
  assert.deepEqual([await till.add("a", 1), await till.add("b", 1), await till.add("a", 1)], [1, 2, 1]);
  await assert.rejects(till.add("a", 2), NoResultError);
  await assert.rejects(till.add("", 1), KeyError);
  assert.deepEqual([await till.tip("a", 1), await till.tip("a", 5), till.sum], [3, 3, 3]);
  assert.equal((await client.lookup("default", "tip:a:7"))?.state, "completed");
});

test("the store for tests says why it does not start, and ends with its process", async () => {
  const folder = temporaryFolder();
  await assert.rejects(startStore({ binary: `${folder}/absent` }), /ENOENT.*HOLDFAST_BIN/);
  await assert.rejects(startStore({ args: ["--absent"] }), /--absent/);
  const program = `import("${new URL("../src/testing.js", import.meta.url)}")
    .then(({ startStore }) => startStore()).then(() => console.log(fs.readdirSync(os.tmpdir()).join()))`;
  const { stdout } = await run(process.execPath, ["-e", program], { env: { ...process.env, TMPDIR: folder } });
  assert.match(stdout, /holdfast/);
  await eventually(() => readdirSync(folder).length === 0);
});

test("tests are kept apart on a running store", async (t) => {
  process.env.HOLDFAST_TEST_ADDRESS = address;
  t.after(() => delete process.env.HOLDFAST_TEST_ADDRESS);
  let effects = 0;
  for (const expected of [2, 4]) {
    const store = await startStore();
    const app = new Hono().use(idempotency(store.client)).post("/", (c) => c.json(++effects));
    for (let send = 0; send < 2; send++) {
      await store.client.run("shared-job", null, () => ++effects);
      await app.request("/", { method: "POST", headers: { "idempotency-key": "shared-request" } });
    }
    await store.stop();
    assert.deepEqual([store.address, effects], [address, expected]);
  }
  await assert.rejects(startStore({ args: ["--absent"] }), /--absent/);
});

test("a result keeps its BigInt, Map and Set", async () => {
  const lookalike = { $type: "bigint", value: "1" };
  for (const [index, value] of [
    2n ** 70n,
    { lines: new Map([[1n, new Set(["a"])]]), lookalike },
    lookalike,
  ].entries()) {
    assert.deepEqual(await client.run(`typed-${index}`, 1, () => value), { status: "executed", value });
    assert.deepEqual(await client.run(`typed-${index}`, 1, never), { status: "replayed", value });
  }
});

test("a result that cannot be stored completes its key", async () => {
  const circular: Json = {};
  circular.self = circular;
  assert.equal((await client.run("circular", 1, () => circular)).value, circular);
  assert.equal(shown(await client.consume("circular", 1, never)), "acknowledge replay_unavailable");
});

test("arguments that JSON omits are compared", async () => {
  const pay = client.idempotent("pay", (_id: number, _to: unknown) => "paid", { key: (id) => id });
  const kinds = [
    (iban: string) => new Map([["to", { iban }]]),
    (iban: string) => ({ to: [new Set([new Set([iban])])] }),
    (iban: string) => new URLSearchParams({ iban }),
    (iban: string) => new TextEncoder().encode(iban).buffer,
  ];
  for (const [id, make] of kinds.entries()) {
    assert.deepEqual([await pay(id, make("DE1")), await pay(id, make("DE1"))], ["paid", "paid"]);
    await assert.rejects(pay(id, make("DE2")), { reason: { outcome: "mismatch" } });
  }
  await pay(8, { a: new Set([1n, { x: 1, y: 2 }]), b: new Set([2]) });
  assert.equal(await pay(8, { b: new Set([2]), a: new Set([{ y: 2, x: 1 }, 1n]) }), "paid");
  // Version 0.3.0 sends a Map as an empty object, and stores no digest.
  await client.run("pay:9", [9, {}], () => "old");
  assert.equal(await pay(9, new Map([[1, 2]])), "old");
});

test("an argument whose data JSON does not show is an error that asks for payload", async () => {
  class Money {
    readonly #cents: number;
    constructor(cents: number) {
      this.#cents = cents;
    }
    get cents() {
      return this.#cents;
    }
  }
  class Refund extends Money {
    readonly id = 7;
  }
  class Ping {}
  class Order {
    readonly id = 7;
  }
  for (const hidden of [
    new Money(100),
    { refund: new Refund(100) },
    new Map([[1, new Money(1)]]),
    new Blob(["1"]),
    new Error("e"),
  ])
    await assert.rejects(client.run("hidden", hidden, never), { name: "TypeError", message: /set payload/ });
  const shownInFull = [new Date(), new URL("http://shop.test"), new Ping(), new Order(), new Uint8Array(), {}, []];
  assert.equal((await client.run("hidden", shownInFull, () => {})).status, "executed");
  const refund = client.idempotent("refund", ({ cents }: Refund) => cents, {
    key: ({ id }) => id,
    payload: ({ cents }) => cents,
  });
  assert.equal(await refund(new Refund(100)), 100);
  await assert.rejects(refund(new Refund(999)), /mismatch/);
});

test("the parent of a job does not get undefined for a large result", async () => {
  const render = processor(client, { key: (job) => job.data }, () => "x".repeat(400_000));
  const job = { queueName: "orders", name: "render", data: 7, parentKey: "bull:orders:1", moveToDelayed: never };
  await render(job);
  await assert.rejects(render(job), /UnrecoverableError: .*replay_unavailable/);
});

test("a graph within a Set does not block the comparison", async () => {
  const peers = Array.from({ length: 30 }, (): object[] => []);
  for (const peer of peers) peer.push(...peers);
  await assert.rejects(client.run("graph", new Set(peers), never), /set payload/);
});

test("the errors that a job names release its key or end its lease", async () => {
  const fail = () => Promise.reject(new RangeError("refused"));
  const releasing = { releaseFor: [RangeError] };
  const cases: [options: RunOptions, effect: (execution: Execution) => unknown, retry: string][] = [
    [releasing, fail, "flag false"],
    [{ releaseFor: (error) => error.message === "refused" }, fail, "flag false"],
    [{ releaseFor: [Error], lapseFor: [RangeError] }, fail, "flag true"],
    [releasing, () => client.run(newKey(), 1, fail), "flag true"],
    [{ releaseFor: [TypeError], lapseFor: [Error] }, fail, "flag true"],
    [releasing, () => client.run(newKey(), 1, fail, releasing), "flag true"],
    [releasing, (execution) => transact(new pg.Pool({ stream: refuse }), execution, never), "flag true"],
    [releasing, (execution) => fail().finally(() => execution.setDisposition("lapses")), "in_progress"],
    [{ releaseFor: TypeError as Json, lapseFor: (error) => error.cause.code === "" }, fail, "in_progress"],
    [{}, fail, "in_progress"],
  ];
  function refuse(): never {
    throw new RangeError("no connection");
  }
  for (const [options, effect, expected] of cases) {
    const key = newKey();
    await assert.rejects(client.run(key, 1, effect, { ...options, repeatable: true }), RangeError);
    const waitMs = expected === "in_progress" ? 200 : 10_000;
    const retry = await client.consume(key, 1, (execution) => `flag ${execution.possibleDuplicate}`, {
      waitMs,
      repeatable: true,
    });
    assert.equal("value" in retry ? retry.value : retry.reason, expected, `${effect}`);
  }
});

test("an endpoint that is named later runs no earlier key again, and the old name still finishes them", async () => {
  const [done, failed] = [newKey(), newKey()];
  await client.run(done, 1, () => {});
  await client.consume(failed, 1, () => Promise.reject(new Error("failed")), { leaseMs: 600, repeatable: true });
  await eventually(async () => (await client.lookup("default", failed))?.state === "lapsed");
  for (const key of [done, failed])
    assert.equal(shown(await client.consume(key, 1, never, { endpoint: "refund" })), "dead_letter mismatch");
  const earlier = { endpoint: "default", repeatable: true };
  assert.equal((await client.run(done, 1, never, earlier)).status, "replayed");
  assert.equal((await client.run(failed, 1, (execution) => execution.possibleDuplicate, earlier)).value, true);
});

test("a second function with one name is an error where it is defined, and a hot reload is none", async () => {
  const own = new Client({ nodes: [address] });
  const key = (id: number) => id;
  for (const to of ["ada", "bob"]) own.idempotent("order", (id: number) => `mail ${id} to ${to}`, { key });
  const charge = (id: number) => `charge ${id}`;
  own.idempotent("order", charge, { key, tenant: "other" });
  assert.throws(
    () => own.idempotent("order", (id: number) => `sms ${id}`, { key }),
    /two functions have the name order/,
  );

  const folder = temporaryFolder();
  const load = async (file: string, version: number) => {
    const code = `${"\n".repeat(version)}export default (own) => own.idempotent("ship", () => ${version}, { key: (id) => id });`;
    writeFileSync(join(folder, file), code);
    return (await import(`${pathToFileURL(join(folder, file))}?t=${version}`)).default(own);
  };
  const [earlier, reloaded] = [await load("ship.mjs", 1), await load("ship.mjs", 2)];
  assert.equal(await reloaded(1), 2);
  // Were the two different functions of one file, each would skip the other's work.
  await assert.rejects(earlier(1), /two functions/);
  await assert.rejects(load("other.mjs", 3), /two functions/);
});
