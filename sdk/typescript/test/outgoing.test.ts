// The `fetch` wrapper, against scripted services.

import assert from "node:assert/strict";
import type { IncomingMessage, ServerResponse } from "node:http";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import Stripe from "stripe";
import {
  Client,
  childKey,
  createFetch,
  type Execution,
  type FetchOptions,
  isFinal,
  NoResponseError,
  NotNow,
  newKey,
  Saga,
  uuidKey,
} from "../src/index.js";
import { retryDelayMs } from "../src/outgoing/advice.js";
import { serve, startStore } from "./support.js";

const jobs = new Client({ nodes: [(await startStore()).address], log() {} });
const POST = { method: "POST", body: "100" };
const quick = (options: FetchOptions = {}) => createFetch({ backoff: { baseMs: 1, capMs: 1 }, ...options });

async function service(answer: (res: ServerResponse, nth: number) => unknown) {
  const sends: { req: IncomingMessage; key: unknown; body: string; at: number }[] = [];
  const address = await serve(async (req, res) => {
    const send = { req, key: req.headers["idempotency-key"], body: await text(req), at: performance.now() };
    answer(res, sends.push(send) - 1);
  });
  return { url: `http://${address}/`, sends };
}

test("an operation keeps its key and its bytes, and the next one has another key", async () => {
  const form = new FormData();
  form.set("file", new Blob(["content"]));
  for (const body of ["text", form, new URLSearchParams("a=1"), Buffer.from("bytes"), "request", null]) {
    const { url, sends } = await service((res, nth) =>
      nth === 0 ? res.destroy() : res.writeHead(nth === 1 ? 503 : 201).end(),
    );
    const send = quick();
    const init = { method: "POST", body };
    const response = await (body === "request" ? send(new Request(url, init)) : send(url, init));
    await send(url, POST);
    const shown = sends.map(({ key, body, req }) => `${key} ${req.headers["content-type"]} ${body}`);
    assert.deepEqual([response.status, shown[1], shown[2]], [201, shown[0], shown[0]]);
    assert.equal(sends[0]?.body === "", body === null);
    assert.notEqual(sends[3]?.key, sends[0]?.key);
  }
});

test("a response decides whether it is repeated, and whether it is final", async () => {
  const cases: [number, Record<string, string>, sends: number, isFinal: boolean][] = [
    [201, {}, 1, true],
    [422, {}, 1, true],
    [401, {}, 1, false],
    [403, {}, 1, false],
    [403, { "idempotency-status": "released" }, 1, false],
    [403, { "idempotency-status": "executed" }, 1, true],
    [403, { "idempotent-replayed": "true" }, 1, true],
    [409, {}, 1, true],
    [409, { "retry-after": "0" }, 4, false],
    [409, { "stripe-should-retry": "true" }, 4, false],
    [429, {}, 4, false],
    [500, {}, 4, false],
    [500, { "idempotent-replayed": "true" }, 1, true],
    [500, { "idempotency-status": "executed" }, 1, true],
    [500, { "idempotent-replayed": "true", "stripe-should-retry": "true" }, 1, true],
    [500, { "idempotency-outcome": "unknown" }, 1, true],
    [401, { "idempotent-replayed": "true" }, 1, false],
    [401, { "idempotent-replayed": "true", "idempotency-outcome": "unknown" }, 1, true],
    [429, { "idempotency-status": "executed" }, 1, true],
    [503, { "stripe-should-retry": "false" }, 1, false],
    [503, { "retry-after": "61" }, 1, false],
  ];
  for (const [status, headers, ...expected] of cases) {
    const { url, sends } = await service((res) => res.writeHead(status, headers).end("body"));
    const response = await quick()(url, POST);
    assert.deepEqual([sends.length, await isFinal(response)], expected, `${status} ${JSON.stringify(headers)}`);
    assert.equal(await response.text(), "body");
  }
  assert.equal(await isFinal(Response.json({ code: "outcome-unknown" }, { status: 409 })), false);
  assert.equal(await isFinal(Response.json({ code: "other-caller" }, { status: 409 })), true);
});

test("Retry-After is obeyed, in seconds and as a date", async () => {
  const { url, sends } = await service((res, nth) => res.writeHead(nth ? 201 : 429, { "retry-after": "1" }).end());
  await quick()(url, POST);
  assert.ok((sends[1]?.at ?? 0) - (sends[0]?.at ?? 0) >= 995);
  const delay = (value: string) => retryDelayMs({ status: 503, headers: new Headers({ "retry-after": value }) }, 1000);
  assert.deepEqual(
    [new Date(8000).toUTCString(), new Date(0).toUTCString(), "-1", "soon GMT"].map(delay),
    [7000, 0, 0, 0],
  );
});

test("each host has its own budget", async () => {
  const send = quick({ retryBudget: { share: 0.001, perSecond: 0 } });
  for (const _ of ["one host", "another"]) {
    const { url, sends } = await service((res) => res.writeHead(503).end());
    for (let calls = 0; calls < 6; calls++) await send(url, POST);
    assert.equal(sends.length, 6 + 10);
  }
});

test("what is not safe to repeat is sent once", async () => {
  const { url, sends } = await service((res) => res.writeHead(503).end());
  await quick()(url, { method: "POST", body: new Blob(["stream"]).stream(), duplex: "half" } as RequestInit);
  await quick({ methods: ["PATCH"] })(url, POST);
  await quick()(url);
  assert.deepEqual(
    sends.map(({ key, body }) => `${key !== undefined} ${body}`),
    ["true stream", "false 100", ...Array(4).fill("false ")],
  );
});

test("the caller's key is used, and the error of a lost call has it", async () => {
  const { url, sends } = await service((res) => res.destroy());
  await assert.rejects(
    quick()(url, { ...POST, key: "mine" }),
    (error) => error instanceof NoResponseError && error.key === "mine",
  );
  await assert.rejects(quick({ attempts: 1 })(url, { ...POST, headers: { "Idempotency-Key": "header" } }), TypeError);
  await assert.rejects(quick()(url, { ...POST, key: "a b" }), { name: "KeyError" });
  assert.deepEqual(
    sends.map(({ key }) => key),
    [...Array(4).fill("mine"), "header"],
  );
});

test("a send that is too slow is repeated, and an abort ends the pause", async () => {
  const slow = await service((res, nth) => nth > 0 && res.end("done"));
  assert.equal(await (await quick({ attemptTimeoutMs: 500, attempts: 50 })(slow.url, POST)).text(), "done");
  const controller = new AbortController();
  const later = async () => {
    setImmediate(() => controller.abort(new Error("stop")));
    return new Response(null, { status: 503, headers: { "retry-after": "59" } });
  };
  await assert.rejects(quick({ fetch: later })(slow.url, { ...POST, signal: controller.signal }), /stop/);
});

test("a second call with a default step name is an error, unless the first has failed", async () => {
  const client = new Client({ nodes: [(await startStore()).address] });
  const { url, sends } = await service((res, nth) =>
    nth === 0 ? res.destroy() : res.writeHead(nth === 1 ? 500 : 201).end(),
  );
  const send = quick({ attempts: 1 });
  const second = /second call of POST .* option step/;
  await client.run("cards", null, async () => {
    await assert.rejects(send(url, POST), NoResponseError);
    for (const status of [500, 201]) assert.equal((await send(url, POST)).status, status);
    await assert.rejects(send(`${url}?card=2`, POST), second);
    assert.deepEqual([sends.length, new Set(sends.map(({ key }) => key)).size], [3, 1]);
    await Promise.all([send(`${url}other`, POST), assert.rejects(send(`${url}other`, POST), second)]);
    for (const init of [{ step: "card 2" }, { step: "card 2" }, { key: "own" }, { key: "own" }])
      await send(url, { ...POST, ...init });
  });
  const saga = new Saga("cards", async (steps) => {
    for (const name of ["a", "b"])
      await steps.step(name, () => send(url, POST).then(() => assert.rejects(send(url, POST), second)));
    return { status: 200 };
  });
  assert.equal((await client.runSaga("saga", saga, null)).status, "executed");
});

test("Stripe's library needs a child key", async () => {
  const logged: string[] = [];
  const client = new Client({ nodes: [(await startStore()).address], log: (message) => void logged.push(message) });
  const { url, sends } = await service((res) => res.end("{}"));
  const { hostname: host, port } = new URL(url);
  const httpClient = Stripe.createFetchHttpClient(quick());
  const stripe = new Stripe("sk_test", { host, port, protocol: "http", httpClient });
  const payment = { amount: 500, currency: "eur" };
  const effect = async (execution: Execution) => {
    await stripe.paymentIntents.create(payment, { idempotencyKey: execution.child("charge") });
    await stripe.paymentIntents.create(payment, { idempotencyKey: uuidKey(execution.child("tip")) });
    assert.deepEqual([sends[0]?.key, logged], [execution.child("charge"), []]);
    await stripe.paymentIntents.create(payment);
    await stripe.paymentIntents.create(payment);
  };
  await client.run("k", null, effect, { repeatable: true });
  assert.equal(logged.filter((message) => message.includes("has a key of its own")).length, 1);
});

test("an own key under a grant that holds is logged only in a saga", async () => {
  const logged: string[] = [];
  const client = new Client({ nodes: [(await startStore()).address], log: (message) => void logged.push(message) });
  const { url } = await service((res) => res.end("{}"));
  const charge = async () => (await quick()(url, { ...POST, headers: { "idempotency-key": "random" } })).status;
  await client.run("job", null, charge);
  assert.equal(logged.length, 0);
  const saga = new Saga("order", async (steps) => ({ status: await steps.step("charge", charge) }));
  await client.run("saga", null, async (execution) => (await saga.run(execution, null)).status);
  assert.match(logged.join(), /has a key of its own/);
});

/** It stores its answer to each key, and gives a new key the next of `answers`. */
async function provider(answers: number[], marks: Record<string, string> = { "idempotent-replayed": "true" }) {
  const stored = new Map<unknown, number>();
  const { url, sends } = await service((res, nth) => {
    const { key, body } = sends[nth] ?? assert.fail();
    assert.equal(body, POST.body);
    const isReplay = stored.has(key);
    if (!isReplay) stored.set(key, answers.shift() ?? assert.fail("one key too many"));
    res.writeHead(stored.get(key) ?? 0, isReplay ? marks : {}).end();
  });
  return { url, stored, sent: () => sends.map(({ key }) => `${key}`.replaceAll('"', "")) };
}

/** Makes one more attempt of a job. */
async function attempt<T>(key: string, work: () => Promise<T>): Promise<T | undefined> {
  let result: T | undefined;
  await jobs.consume(key, 1, async () => {
    result = await work();
    throw new NotNow();
  });
  return result;
}

test("a step takes a new key after a definite refusal", async () => {
  for (const way of ["default", "named", "saga", "named in a saga"]) {
    const [{ url, sent }, key, statuses] = [await provider([400, 404, 422, 201]), newKey(), [] as number[]];
    const step = way.startsWith("named") ? "charge" : undefined;
    const call = async () => statuses.push((await quick()(url, { ...POST, step })).status);
    const saga = new Saga("order", (saga) => saga.step("pay", () => call().then(() => Promise.reject(new NotNow()))));
    for (let left = 5; left > 0; left--) await (way.endsWith("saga") ? jobs.runSaga(key, saga, 1) : attempt(key, call));
    assert.deepEqual(statuses, [400, 404, 422, 201, 201]);
    const parent = way === "named in a saga" ? childKey(key, "pay") : key;
    const name = step ?? (way === "saga" ? "pay" : `POST ${url}`);
    const keys = ["", "#2", "#3", "#4"].map((suffix) => childKey(parent, name + suffix));
    assert.deepEqual(
      sent(),
      [1, 2, 3, 4, 4].flatMap((length) => keys.slice(0, length)),
    );
  }
});

test("a step keeps its key after any other answer, and so does a call with a key of its own", async () => {
  const replayed = { "idempotent-replayed": "true" };
  const cases: [status: number, marks: Record<string, string>, key?: string][] = [
    [500, replayed],
    [402, replayed],
    [400, { ...replayed, "idempotency-outcome": "unknown" }],
    [400, {}],
    [400, replayed, "own"],
  ];
  for (const [status, marks, key] of cases) {
    const [{ url, stored }, job] = [await provider([status, 201], marks), newKey()];
    for (let left = 2; left > 0; left--)
      assert.equal((await attempt(job, () => quick()(url, { ...POST, key })))?.status, status);
    assert.equal(stored.size, 1);
  }
});

test("one attempt takes one new key, and a step has sixteen", async () => {
  const [{ url, stored, sent }, key] = [await provider(Array(17).fill(400)), newKey()];
  for (let number = 1; number <= 18; number++) {
    await attempt(key, () => quick()(url, POST).then(() => quick()(url, POST)));
    assert.deepEqual([stored.size, sent().at(-1)], [Math.min(number, 16), sent().at(-2)]);
  }
});

test("neither a resend nor a concurrent call skips the key of an effect", async () => {
  const [{ url, stored }, key] = [await provider([400, 201]), newKey()];
  const init = { ...POST, step: "charge" };
  const twice = async () => (await Promise.all([quick()(url, init), quick()(url, init)])).map(({ status }) => status);
  assert.equal((await attempt(key, () => quick()(url, init)))?.status, 400);
  assert.deepEqual(await attempt(key, twice), [201, 201]);
  let sends = 0;
  const unsteady = quick({ fetch: (...args) => (sends++ ? fetch(...args) : Promise.reject(new TypeError("lost"))) });
  assert.deepEqual([(await attempt(key, () => unsteady(url, init)))?.status, stored.size], [201, 2]);
});
