// The client, jobs and sagas against a real store.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import {
  Client,
  childKey,
  createFetch,
  currentExecution,
  type Grant,
  NoResultError,
  NotNow,
  Refused,
  Saga,
} from "../src/index.js";
import {
  eventually,
  failureOf,
  run,
  serve,
  start,
  startStore,
  storeBinary,
  temporaryFolder,
  textOf,
} from "./support.js";

const store = await startStore();
const logged: string[] = [];
const client = await new Client({ nodes: [store.address], log: (message) => logged.push(message) }).connect();
const digest = Uint8Array.of(1);
const stateOf = async (key: string, tenant = "default") => (await client.lookup(tenant, key))?.state;

async function granted(tenant: string, key: string, by = client, endpoint = "default"): Promise<Grant> {
  const result = await by.reserve({ tenant, key, digest, endpoint });
  assert.ok(result.outcome === "granted", result.outcome);
  return result.grant;
}

async function all<T>(items: AsyncIterable<T>): Promise<T[]> {
  const collected = [];
  for await (const item of items) collected.push(item);
  return collected;
}

test("a key is granted, held, released, completed and replayed", async () => {
  const [tenant, key] = ["life", 'a/b?c="%2F'];
  assert.equal(await client.lookup(tenant, key), undefined);
  const first = await granted(tenant, key);
  assert.equal((await client.reserve({ tenant, key, digest })).outcome, "in_progress");
  assert.deepEqual(
    [await first.checkpoint("half", "ä"), await first.extend(), await first.release()],
    Array(3).fill({ held: true }),
  );
  const second = await granted(tenant, key);
  assert.deepEqual(
    [second.attempt, textOf(second.previousCheckpoint?.data), second.fencing.compare(first.fencing)],
    [2, "ä", 1],
  );
  assert.deepEqual(await first.extend(), { held: false, state: "held" });
  const response = { status: 201, headers: [["etag", "\xe4"]] as [string, string][], body: Uint8Array.of(0, 255) };
  assert.equal((await second.complete(response)).recorded, "answer");
  const replay = await client.reserve({ tenant, key, digest });
  assert.deepEqual(replay.outcome === "replay" && replay.envelope, response);
  assert.equal((await client.reserve({ tenant, key, digest: Uint8Array.of(2) })).outcome, "mismatch");
  assert.deepEqual((await client.lookup(tenant, key))?.fencing, second.fencing);
  assert.equal((await failureOf(client.reserve({ tenant, key: "a b", digest }))).code, "key-invalid");
});

test("a minted key has the epoch that the client has seen", async () => {
  for (let keys = 0; keys < 40; keys++) await client.begin("local", { tenant: "mint", digest });
  const begun = await client.begin("local", { tenant: "mint", digest });
  assert.equal(begun.outcome, "granted");
  assert.match(begun.key, /^hf1\.local\.1\./);
});

test("the old filter for keys in progress is refused", async () => {
  await granted("running", "k");
  assert.equal((await all(client.listInProgress("running"))).length, 1);
  assert.throws(() => client.list("running", { state: "held" as never }), /in_progress.*outcome_unknown/);
});

test("a job that throws reports its trace and the type of its error", async (t) => {
  const [name, traceId] = [Symbol.for("opentelemetry.js.api.1"), "1".repeat(32)];
  const inject = (_: unknown, carrier: object) =>
    Reflect.set(carrier, "traceparent", `00-${traceId}-${"2".repeat(16)}-01`);
  Reflect.set(globalThis, name, { context: { active() {} }, propagation: { inject } });
  t.after(() => Reflect.deleteProperty(globalThis, name));
  const lines: unknown[] = [];
  const logging = new Client({ nodes: [store.address], log: (_, fields) => lines.push(fields) });
  t.after(() => logging.close());
  const [tenant, key, cause] = ["causes", "order-7", "exception RangeError"];
  const fail = () => Promise.reject(new RangeError("ada@example.com"));
  await assert.rejects(logging.run(key, 7, fail, { tenant }), RangeError);
  const response = await fetch(`http://${store.address}/v1/keys/${tenant}/${key}`);
  const record = (await response.json()) as Record<string, unknown>;
  assert.deepEqual([record.cause, record.correlation_id, lines], [cause, traceId, [{ tenant, key, cause }]]);
});

test("keys are listed in pages and watched", async () => {
  const controller = new AbortController();
  const watch = client.watch("feed", { signal: controller.signal });
  const { value: begin } = await watch.next();
  const keys = ["a", "b", "c", "d", "e"];
  for (const key of keys) await (await granted("feed", key)).complete({ status: 200 });
  await granted("feed", "open");
  const listed = await all(client.list("feed", { state: "completed", pageSize: 2 }));
  assert.deepEqual(listed.map(({ key }) => key).sort(), keys);
  for (const batches of [watch, client.watch("feed", { after: begin.position })]) {
    const seen = new Set<string>();
    while (seen.size < keys.length) for (const { key } of (await batches.next()).value.events) seen.add(key);
    assert.deepEqual([...seen].sort(), keys);
  }
  const waiting = all(watch);
  controller.abort();
  await assert.rejects(waiting, { name: "AbortError" });
});

test("a contract that has not changed is not sent again", async () => {
  const contract = await client.contract("shop", "POST /v1/a&b");
  assert.deepEqual(
    [contract.severity, contract.fail, contract.fingerprintHeaders],
    ["high", "closed", ["content-type"]],
  );
  assert.equal(await client.contract("shop", "POST /v1/a&b", contract), contract);
});

test("concurrent runs of a job have one effect, also beyond its lease", async () => {
  let effects = 0;
  const job = async () => {
    effects++;
    const until = performance.now() + 2500;
    await eventually(() => performance.now() > until);
    return { at: new Date(0), key: currentExecution()?.key };
  };
  const runs = await Promise.all([1, 2, 3].map(() => client.run("job", { a: 1, b: 2 }, job, { leaseMs: 2000 })));
  assert.deepEqual([effects, runs.map(({ status }) => status).sort()], [1, ["executed", "replayed", "replayed"]]);
  for (const { value } of runs) assert.deepEqual(value, { at: "1970-01-01T00:00:00.000Z", key: "job" });
  assert.equal((await client.run("job", { b: 2, a: 1 }, job)).status, "replayed");
  await assert.rejects(
    client.run("job", { a: 2 }, job),
    (error) => error instanceof NoResultError && error.reason.outcome === "mismatch",
  );
});

test("NotNow releases a job's key, and after any other exception it is held", async () => {
  const failing = (error: Error) => client.run("failing", null, () => Promise.reject(error), { leaseMs: 1000 });
  await assert.rejects(failing(new NotNow()), NotNow);
  assert.equal(await stateOf("failing"), "released");
  await assert.rejects(
    client.run("failing", null, (execution) => execution.setDisposition("released")),
    NotNow,
  );
  await assert.rejects(failing(new Error("broken")), /broken/);
  await assert.rejects(failing(new Error("runs again")), /outcome_unknown/);
});

test("a result that is too large to store is not executed again", async () => {
  for (const length of [400_000, 4_000_000]) {
    const job = () => client.run(`large-${length}`, null, () => "x".repeat(length));
    assert.equal((await job()).value.length, length);
    await assert.rejects(job(), { reason: { outcome: "replay_unavailable" } });
  }
  // The node refuses this one while it is being written.
  await failureOf(client.run("large", "x".repeat(8_000_000), () => assert.fail("executed")));
});

test("outgoing calls have the keys of their execution and step, and none after its end", async () => {
  const seen: unknown[][] = [];
  const url = `http://${await serve(({ headers }, res) => res.end(seen.push([headers["idempotency-key"], headers["holdfast-fencing-token"]]) && ""))}/pay`;
  const send = createFetch();
  const post = async (init = {}) => (await send(`${url}?at=1`, { method: "POST", ...init })).status;
  const [ended, later] = [Promise.withResolvers<void>(), Promise.withResolvers<unknown>()];
  const saga = new Saga("calls", async (context) => {
    await post();
    await post({ step: "named" });
    await context.step(
      "charge",
      async () => [await post(), await post({ step: "inner" })],
      () => post(),
    );
    later.resolve(ended.promise.then(() => post()));
    throw new Refused("no");
  });
  await client.runSaga("calls", saga, null);
  ended.resolve();
  await later.promise;
  const child = (step: string) => childKey("calls", step);
  const keys = [
    child(`POST ${url}`),
    child("named"),
    child("charge"),
    childKey(child("charge"), "inner"),
    child("undo:charge"),
  ];
  const token = `${(await client.lookup("default", "calls"))?.fencing}`;
  assert.deepEqual(
    seen.slice(0, 5),
    keys.map((key) => [`"${key}"`, token]),
  );
  assert.match(`${seen[5]}`, /^[0-9a-f-]{36},$/);
});

test("steps that overlap, or are not awaited, suspend the saga", async () => {
  const ran: string[] = [];
  const functions: ConstructorParameters<typeof Saga>[1][] = [
    (saga) =>
      Promise.all(["a", "b"].map((name) => saga.step(name, () => ran.push(name)))).then(() => ({ status: 200 })),
    (saga) => saga.step("c", () => saga.step("d", () => ran.push("d"))).then(() => ({ status: 200 })),
    (saga) => ({ status: 200, forgotten: saga.step("e", () => {}) }),
  ];
  for (const [index, body] of functions.entries()) {
    assert.equal((await client.runSaga(`overlap-${index}`, new Saga("overlap", body), null)).status, "suspended");
  }
  assert.ok(!ran.includes("b") && !ran.includes("d"));
  assert.ok(logged.includes("a saga is suspended by an error"));
});

test("recover continues suspended and lapsed sagas, and leaves other keys", async () => {
  const tenant = "recover";
  const events: string[] = [];
  let isUp = false;
  const order = new Saga<string>("order", async (saga, item) => {
    await saga.step(
      "charge",
      () => events.push(`charge ${item}`),
      () => events.push(`refund ${item}`),
    );
    await saga.step("ship", () => {
      if (!isUp || item === "never") throw new NotNow();
      if (item === "unicorn") throw new Refused("no such item");
    });
    return Response.json(item, { status: 201 });
  });
  for (const item of ["book", "unicorn", "never"])
    assert.equal((await client.runSaga(item, order, item, { tenant })).status, "suspended");
  const dead = await granted(tenant, "dead");
  await dead.checkpoint("saga:order", '{"v":1,"input":"lamp","steps":[{"name":"charge","result":1},{"name":"ship"}]}');
  await dead.extend(50);
  const other = await granted(tenant, "other");
  await other.checkpoint("saga:other", "{}");
  await other.release();
  await eventually(async () => (await all(client.list(tenant, { state: "unfinished" }))).length === 5);
  isUp = true;
  const recovered = (await client.recover(tenant, [order], "worker-1")).map(({ key, status }) => `${key} ${status}`);
  assert.deepEqual(recovered.sort(), ["book completed", "dead completed", "never suspended", "unicorn refused"]);
  assert.deepEqual(events, ["charge book", "charge unicorn", "charge never", "refund unicorn"]);
  const { status, response } = await client.runSaga("book", order, "book", { tenant });
  assert.deepEqual([status, response.status, textOf(response.body)], ["replayed", 201, '"book"']);
  assert.equal(await stateOf("other", tenant), "released");
});

/** A `fetch` that sends nothing, and notes one header of each call. */
function noting(name: string) {
  const seen: (string | null)[] = [];
  const send = createFetch({
    fetch: async (_, init) => new Response(`${seen.push(new Headers(init?.headers).get(name))}`),
  });
  return { seen, send: (method: string) => send("http://service.invalid/", { method }) };
}

test("a call without a key has the fencing token of its execution", async () => {
  const [tokens, keys] = [noting("holdfast-fencing-token"), noting("idempotency-key")];
  const { value } = await client.run("keyless", null, async ({ fencing }) => {
    for (const method of ["PUT", "DELETE"]) for (const { send } of [tokens, keys]) await send(method);
    return `${fencing}`;
  });
  assert.deepEqual([...tokens.seen, ...keys.seen], [value, value, null, null]);
});

test("a key that two regions granted is compensated once", async () => {
  const { match } = await start(
    storeBinary(),
    ["demo", "--serve", "--delay", "400ms"],
    /eu on (\S+)\s+us on (\S+)\s+ap/,
  );
  const [eu, us] = match.slice(1).map((address) => new Client({ nodes: [address], log: () => {} })) as [Client, Client];
  const policy = join(temporaryFolder(), "local.toml");
  writeFileSync(policy, '[policy.likes]\nendpoints = ["POST /likes"]\nseverity = "low"\n');
  await run(storeBinary(), [
    "ctl",
    "--address",
    `http://${match[1]}`,
    "policy",
    "apply",
    policy,
    "--actor",
    "test",
    "--reason",
    "test",
    "--shorten",
    "--prune",
  ]);
  let keys = 0;
  await eventually(async () => {
    const reserve = { tenant: "eu", key: `like-${keys++}`, digest, endpoint: "POST /likes" };
    const grants = (await Promise.all([eu, us].map((region) => region.reserve(reserve)))).flatMap((result) =>
      result.outcome === "granted" ? [result.grant] : [],
    );
    await Promise.all(grants.map((grant, index) => grant.complete({ status: 201, body: `like ${index}` })));
    return grants.length === 2;
  });
  const conflict = await eventually(async () => (await all(eu.conflicts("eu"))).find(({ ran }) => ran.length > 0));
  assert.deepEqual([conflict.ran[0], conflict.answer].map((envelope) => textOf(envelope?.body)).sort(), [
    "like 0",
    "like 1",
  ]);
  const pass = async (worker: string, undo: () => boolean | Promise<boolean>) =>
    (await eu.compensate("eu", worker, undo)).map(({ status }) => status).join();
  assert.equal(await pass("one", () => assert.fail("the undo fails")), "failed");
  assert.equal(await pass("other", () => true), "skipped");
  const [{ seen, send }, ended, later] = [
    noting("idempotency-key"),
    Promise.withResolvers<void>(),
    Promise.withResolvers<unknown>(),
  ];
  const undo = async () => {
    later.resolve(ended.promise.then(() => send("POST")));
    return (await send("POST")).ok;
  };
  assert.equal(await pass("one", undo), "compensated");
  ended.resolve();
  await later.promise;
  assert.equal(seen[0], `"${conflict.id}"`);
  assert.match(`${seen[1]}`, /^[0-9a-f-]{36}$/);
  await eventually(async () => (await all(eu.conflicts())).length === 0);
});
