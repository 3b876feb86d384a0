// An exception ends the lease of a request, unless its work may still run.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Hono } from "hono";
import { timeout } from "hono/timeout";
import * as hono from "../src/adapters/hono.js";
import * as web from "../src/adapters/web.js";
import { Client, currentExecution, type Execution, newKey } from "../src/index.js";
import { startStore } from "./support.js";

const client = new Client({ nodes: [(await startStore()).address] });
const options = { reportTraffic: false, rules: { leaseMs: 600_000 } };
const request = () => new Request("http://shop.test/", { method: "POST", headers: { "idempotency-key": newKey() } });

test("of the errors of a handler only a timeout keeps the lease", async () => {
  for (const error of [new Error("it fails"), new DOMException("too slow", "TimeoutError")]) {
    let execution: Execution | undefined;
    const protect = web.idempotency(client, options);
    const handler = protect(() => {
      execution = currentExecution();
      throw error;
    });
    await assert.rejects(handler(request()), error);
    await protect.settle();
    assert.equal(execution && execution.remainingMs > 1000, error.name === "TimeoutError");
  }
});

test("Hono's timeout behind the middleware keeps the lease", async () => {
  let execution: Execution | undefined;
  const app = new Hono().use(hono.idempotency(client, options), timeout(1)).post("/", () => {
    execution = currentExecution();
    return new Promise<Response>(() => {});
  });
  assert.equal((await app.fetch(request())).status, 504);
  assert.ok(execution && execution.remainingMs > 1000);
});
