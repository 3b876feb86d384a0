// Sagas whose handler does something else than to wait for one and send its response.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Hono } from "hono";
import { timeout } from "hono/timeout";
import * as hono from "../src/adapters/hono.js";
import * as web from "../src/adapters/web.js";
import { Client, currentExecution, executionOf, newKey, Saga } from "../src/index.js";
import { createFetch } from "../src/outgoing/fetch.js";
import { eventually, startStore } from "./support.js";

const client = new Client({ nodes: [(await startStore()).address], log() {} });
const options = { reportTraffic: false, rules: { leaseMs: 1000, waitMs: 10_000 } };
const request = () => new Request("http://shop.test/", { method: "POST", headers: { "idempotency-key": newKey() } });

/** Its first shipment waits until the test resolves `mayShip`. */
function shop() {
  const [isShipping, mayShip] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
  const calls: string[] = [];
  const keys: (string | null)[] = [];
  const send = createFetch({
    async fetch(_input, init) {
      keys.push(new Headers(init?.headers).get("idempotency-key"));
      return new Response();
    },
  });
  const saga = new Saga("order", async (steps) => {
    await steps.step("charge", () => calls.push("charge"));
    await steps.step("ship", async () => {
      isShipping.resolve();
      if (calls.push("ship") === 2) await mayShip.promise;
      await send("http://carrier.test/", { method: "POST" });
    });
    return { status: 201 };
  });
  return { saga, calls, keys, isShipping: isShipping.promise, mayShip };
}

for (const status of [202, 500, 504, undefined]) {
  test(`the retry resumes a saga that its handler has left with ${status ?? "an exception"}`, async () => {
    const { saga, calls, keys, isShipping, mayShip } = shop();
    const protect = web.idempotency(client, options);
    const handler = protect(async () => {
      const running = saga.run(currentExecution(), null);
      if (currentExecution()?.attempt !== 1) return running;
      await isShipping;
      if (!status) throw new Error("it takes too long");
      return new Response(null, { status });
    });
    const order = request();
    await handler(order.clone()).catch(() => {});
    assert.deepEqual([(await handler(order)).status, calls], [201, ["charge", "ship", "ship"]]);
    mayShip.resolve();
    await eventually(() => keys.length === 2);
    assert.equal(keys[1], keys[0]);
  });
}

test("a saga that outlasts a timeout of the framework keeps its key until it ends", async () => {
  const { saga, calls, isShipping, mayShip } = shop();
  const app = new Hono()
    .use(hono.idempotency(client, options), timeout(100))
    .post("/", (context) => saga.run(executionOf(context), null));
  const order = request();
  assert.equal((await app.fetch(order.clone())).status, 504);
  await isShipping;
  mayShip.resolve();
  assert.equal((await app.fetch(order)).status, 201);
  assert.equal(calls.filter((call) => call === "charge").length, 1);
});

test("a second saga of an execution runs no step", async () => {
  const { saga, calls, mayShip } = shop();
  mayShip.resolve();
  await client.run(newKey(), null, async (execution) => {
    const first = saga.run(execution, 1);
    await assert.rejects(saga.run(execution, 2), /job with a child key/);
    await first;
    await assert.rejects(saga.run(execution, 2), /job with a child key/);
  });
  assert.deepEqual(calls, ["charge", "ship"]);
});
