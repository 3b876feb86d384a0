// Retry loops of other libraries: above the `fetch` wrapper, and as the recipes of examples/retries have them.

import assert from "node:assert/strict";
import { join } from "node:path";
import { type TestContext, test } from "node:test";
import { pathToFileURL } from "node:url";
import axios from "axios";
import axiosRetry from "axios-retry";
import ky from "ky";
import * as holdfast from "../src/index.js";
import { deferred } from "../src/platform/timers.js";
import { SERVICES } from "./services.js";
import { type Json, PACKAGE, startStore } from "./support.js";

const { Client, createFetch } = holdfast;
const client = new Client({ nodes: [(await startStore()).address] });
const TIMEOUT_MS = 1000;
const URL = "http://shop.test/orders?secret";
const POST = { method: "POST", body: "100" };

const recipe = async (name: string) => (await import(`${pathToFileURL(join(PACKAGE, "examples/retries", name))}`)).api;

function warningsOf(t: TestContext): () => string[] {
  const { mock } = t.mock.method(console, "error", () => {});
  return () => mock.calls.map((call) => JSON.stringify(call.arguments));
}

/** A service whose first charge lasts until a retry has been executed or refused. */
async function slowService() {
  const [retried, charges] = [deferred(), [] as string[]];
  const charge = async (body: string) => {
    if (charges.push(body) === 1) await retried.promise;
    return 201;
  };
  const address = await SERVICES.express5(client, charge, { rules: { waitMs: 0 }, onVerdict: () => retried.resolve() });
  return { url: `http://${address}/`, charges };
}

test("a loop above the wrapper charges twice, and is logged", async (t) => {
  const warnings = warningsOf(t);
  const withAxios = axios.create({
    adapter: "fetch",
    env: { fetch: createFetch() },
    timeout: TIMEOUT_MS,
    proxy: false,
  });
  axiosRetry(withAxios, { shouldResetTimeout: true, retryCondition: () => true });
  const retry = { methods: ["post"], retryOnTimeout: true };
  const withKy = ky.create({ fetch: createFetch(), timeout: TIMEOUT_MS, retry });
  const [first, second] = [await slowService(), await slowService()];
  await Promise.all([withAxios.post(first.url, "100"), withKy.post(second.url, { body: "100" })]);
  assert.deepEqual([first.charges.length, second.charges.length, warnings().length], [2, 2, 2]);
});

test("the recipes charge once through a timeout and a 409, and equal orders stay two", async () => {
  const [withAxios, withKy] = [await recipe("axios.mjs"), await recipe("ky.mjs")];
  const orders = [
    (url: string) => withAxios.post(url, { cents: 100 }, { timeout: TIMEOUT_MS, proxy: false }),
    (url: string) => withKy.post(url, { json: { cents: 100 }, timeout: TIMEOUT_MS }),
  ];
  const check = async (order: (url: string) => Promise<Json>) => {
    const { url, charges } = await slowService();
    assert.deepEqual([(await order(url)).status, charges.length], [201, 1]);
    assert.deepEqual([(await order(url)).status, charges], [201, Array(2).fill('{"cents":100}')]);
  };
  await Promise.all(orders.map(check));
});

test("only the repetition of a request without a final answer is logged, once, and without its secrets", async (t) => {
  const warnings = warningsOf(t);
  const keys: string[] = [];
  let answer: ResponseInit | undefined;
  const fetch = async (_: unknown, init?: RequestInit) => {
    keys.push(new Headers(init?.headers).get("idempotency-key") ?? "");
    return answer ? new Response(null, answer) : Promise.reject(new TypeError("lost"));
  };
  const send = createFetch({ fetch, attempts: 1 });
  for (answer of [{ status: 201 }, { status: 422 }, { status: 500, headers: { "idempotency-status": "executed" } }])
    for (const _ of [1, 2]) await send(URL, POST);
  answer = undefined;
  const { key } = await send(URL, POST).catch((error) => error);
  answer = { status: 201 };
  await send(URL, { ...POST, body: "101" });
  await send(`${URL}2`, POST);
  await send(URL, { ...POST, method: "PATCH" });
  // This caller retries as it should, so the equal request after that is another order.
  await send(URL, { ...POST, key });
  await send(URL, POST);
  answer = { status: 503 };
  for (const _ of [1, 2]) await send(URL, { ...POST, body: new Blob(["1"]).stream(), duplex: "half" } as RequestInit);
  assert.deepEqual(warnings(), []);
  for (const _ of [1, 2, 3]) await send(URL, { ...POST, body: new Blob(["cents"]) });
  assert.equal(new Set(keys.slice(-3)).size, 3);
  assert.equal(warnings().length, 1);
  for (const secret of ["secret", "cents", ...keys]) assert.ok(!warnings()[0]?.includes(secret));
});

test("256 requests are remembered, and no body is read for a comparison before one fails", async (t) => {
  const warnings = warningsOf(t);
  let status = 201;
  const send = createFetch({ fetch: async () => new Response(null, { status }), attempts: 1 });
  const body = new Blob(["100"]);
  const reads = [t.mock.method(body, "slice"), t.mock.method(body, "arrayBuffer")];
  await send(URL, { ...POST, body });
  assert.ok(reads.every(({ mock }) => mock.callCount() === 0));
  status = 503;
  for (let order = 0; order <= 256; order++) await send(`${URL}${order}`, POST);
  status = 201;
  await send(`${URL}0`, POST);
  assert.equal(warnings().length, 0);
  await send(`${URL}1`, POST);
  assert.equal(warnings().length, 1);
});

test("the key can be read from the reason of an abort, unless that has ended several calls", async () => {
  const keys: unknown[] = [];
  const fetch = (_: unknown, init?: RequestInit) => {
    keys.push(new Headers(init?.headers).get("idempotency-key"));
    return new Promise<Response>((_, reject) => init?.signal?.addEventListener("abort", reject));
  };
  const keysAfterAbort = async (calls: number) => {
    const controller = new AbortController();
    const send = () => createFetch({ fetch })(URL, { ...POST, signal: AbortSignal.any([controller.signal]) });
    const read = (error: unknown) => (error === controller.signal.reason ? holdfast.keyOfError(error) : assert.fail());
    setImmediate(() => controller.abort());
    return Promise.all(Array.from({ length: calls }, () => send().catch(read)));
  };
  assert.deepEqual(await keysAfterAbort(1), keys);
  assert.deepEqual(await keysAfterAbort(2), [undefined, undefined]);
  const lost = new holdfast.NoResponseError(1, "k", undefined);
  assert.deepEqual([lost, new Error("wrapped", { cause: lost }), null].map(holdfast.keyOfError), ["k", "k", undefined]);
});
