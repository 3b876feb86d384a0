// Retry loops of other libraries: above the `fetch` wrapper, and as the recipes of examples/retries have them.

import assert from "node:assert/strict";
import { join } from "node:path";
import { test } from "node:test";
import { pathToFileURL } from "node:url";
import axios from "axios";
import axiosRetry from "axios-retry";
import ky from "ky";
import * as holdfast from "../src/index.js";
import { SERVICES } from "./services.js";
import { type Json, PACKAGE, startStore } from "./support.js";

const { Client, createFetch } = holdfast;
const client = new Client({ nodes: [(await startStore()).address] });
const TIMEOUT_MS = 1000;
const URL = "http://shop.test/orders?secret";
const POST = { method: "POST", body: "100" };

const recipe = async (name: string) => (await import(`${pathToFileURL(join(PACKAGE, "examples/retries", name))}`)).api;

/** A service whose first charge lasts until a retry has been executed or refused. */
async function slowService() {
  const [retried, charges] = [Promise.withResolvers<void>(), [] as string[]];
  const charge = async (body: string) => {
    if (charges.push(body) === 1) await retried.promise;
    return 201;
  };
  const address = await SERVICES.express5(client, charge, { rules: { waitMs: 0 }, onVerdict: () => retried.resolve() });
  return { url: `http://${address}/`, charges };
}

test("a loop above the wrapper charges once", async () => {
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
  assert.deepEqual([first.charges.length, second.charges.length], [1, 1]);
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

/** A wrapper whose service gives `answer`, or none. `keyOf` sends a request, and returns its key. */
function scripted() {
  const state = { answer: undefined as ResponseInit | undefined, keys: [] as string[] };
  const fetch = async (_: unknown, init?: RequestInit) => {
    state.keys.push(new Headers(init?.headers).get("idempotency-key") ?? "");
    return state.answer ? new Response(null, state.answer) : Promise.reject(new TypeError("lost"));
  };
  const send = createFetch({ fetch, attempts: 1 });
  const keyOf = async (answer: ResponseInit | undefined, init: holdfast.IdempotentInit = {}, url = URL) => {
    state.answer = answer;
    await send(url, { ...POST, ...init }).catch(() => {});
    return state.keys.at(-1);
  };
  return { keyOf, keys: state.keys };
}
const PAID = { status: 201 };

test("only an equal request takes over a key without a final answer, once", async () => {
  const { keyOf, keys } = scripted();
  for (const final of [PAID, { status: 422 }, { status: 403 }]) assert.notEqual(await keyOf(final), await keyOf(final));
  const failure = { status: 500, headers: { "idempotency-status": "executed", "idempotency-outcome": "unknown" } };
  assert.equal(await keyOf(failure), await keyOf(PAID));
  const lost = await keyOf(undefined);
  for (const other of [{ body: "101" }, { method: "PATCH" }, { headers: { authorization: "bob" } }])
    assert.notEqual(await keyOf(PAID, other), lost);
  assert.notEqual(await keyOf(PAID, {}, `${URL}2`), lost);
  assert.equal(await keyOf({ status: 503 }, { headers: { "x-request-id": "2" } }), lost);
  await Promise.all([keyOf(PAID), keyOf(PAID)]);
  assert.equal(keys.slice(-2).filter((key) => key === lost).length, 1);
  // This caller retries as it should, so the equal request after that is another order.
  const key = await keyOf(undefined);
  await keyOf(PAID, { key });
  assert.notEqual(await keyOf(PAID), key);
});

test("a stored 403 ends an operation whose first answer was lost", async () => {
  const { keyOf } = scripted();
  const lost = await keyOf(undefined);
  assert.equal(await keyOf({ status: 403, headers: { "idempotent-replayed": "true" } }), lost);
  assert.notEqual(await keyOf(PAID), lost);
});

test("a try with a new token or signature keeps its key, and another caller does not get it", async () => {
  const jwt = (claims: object) => `Bearer e30.${Buffer.from(JSON.stringify(claims)).toString("base64url")}.c2ln`;
  const aws = (id: string, day: number) =>
    `AWS4-HMAC-SHA256 Credential=${id}/${day}/eu/s3/aws4_request, Signature=${day}`;
  const cases: [name: string, first: string, retry: string, isSame: boolean][] = [
    ["authorization", jwt({ sub: "zoë?>", iat: 1 }), jwt({ sub: "zoë?>", iat: 2 }), true],
    ["authorization", jwt({ sub: "ada" }), jwt({ sub: "bob" }), false],
    ["authorization", jwt({ sub: "ada", tid: 1 }), jwt({ sub: "ada", tid: 2 }), false],
    ["authorization", jwt({ iat: 1 }), jwt({ iat: 2 }), false],
    ["authorization", "Bearer a.b.c", "Bearer a.d.c", false],
    ["authorization", aws("ADA", 1), aws("ADA", 2), true],
    ["authorization", aws("ADA", 1), aws("BOB", 1), false],
    ["x-signature", "1", "2", true],
    ["dpop", "1", "2", true],
    ["cookie", "session=a; trace_id=1", "trace_id=2; session=a", true],
    ["cookie", "session=a", "session=b", false],
    ["x-request-user", "1", "2", false],
    ["x-request-token", "1", "2", false],
    ["x-shelf", "1", "2", false],
  ];
  for (const [name, first, retry, isSame] of cases) {
    const { keyOf } = scripted();
    const lost = await keyOf(undefined, { headers: { [name]: first } });
    assert.equal((await keyOf(PAID, { headers: { [name]: retry } })) === lost, isSame, `${name}: ${retry}`);
  }
});

test("a form is compared by its fields, and a large body to its end", async () => {
  const { keyOf } = scripted();
  const form = (end: string) => {
    const body = new FormData();
    body.set("file", new Blob(["x".repeat(1_100_000), end]), "a.txt");
    return { body };
  };
  const lost = await keyOf(undefined, form("a"));
  assert.notEqual(await keyOf(PAID, form("b")), lost);
  assert.equal(await keyOf(PAID, form("a")), lost);
});

test("256 requests are remembered for ten minutes, and no body is read for a comparison before one fails", async (t) => {
  const { keyOf, keys } = scripted();
  const body = new Blob(["100"]);
  const reads = [t.mock.method(body, "slice"), t.mock.method(body, "arrayBuffer")];
  await keyOf(PAID, { body });
  assert.ok(reads.every(({ mock }) => mock.callCount() === 0));
  for (let order = 0; order <= 256; order++) await keyOf({ status: 503 }, {}, `${URL}${order}`);
  assert.notEqual(await keyOf(PAID, {}, `${URL}0`), keys[1]);
  assert.equal(await keyOf(PAID, {}, `${URL}1`), keys[2]);
  const later = Date.now() + 601_000;
  t.mock.method(Date, "now", () => later);
  assert.notEqual(await keyOf(PAID, {}, `${URL}2`), keys[3]);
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
