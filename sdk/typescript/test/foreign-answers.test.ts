// Something else answers at the store's address, such as a sidecar that is starting.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Client } from "../src/index.js";
import { resultOf, SERVICES } from "./services.js";
import { failureOf, GRANTED, scriptedNode, serve } from "./support.js";

const POST = { method: "POST", headers: { "idempotency-key": "k" } };
const clientOf = (address: string) => new Client({ nodes: [address], backoff: { baseMs: 1, capMs: 1 }, log() {} });
const answering = (status: number) => scriptedNode(({ res }) => void res.writeHead(status).end("<html>"));

test("the error invites a retry, and the call has no further sends", async () => {
  const cases = [400, 401, 403, 404]
    .map((status) => [status, true, 1])
    .concat([
      [200, false, 4],
      [302, false, 4],
    ]);
  for (const [status, ...expected] of cases) {
    const node = await answering(status as number);
    const { code, retryAfterMs, definite } = await failureOf(clientOf(node.address).lookup("default", "k"));
    assert.deepEqual([code, retryAfterMs, definite, node.calls.length], ["status-foreign", 1000, ...expected]);
  }
});

test("the middleware invites a retry, and does not fail open", async () => {
  const client = clientOf((await answering(404)).address);
  for (const service of Object.values(SERVICES)) {
    const address = await service(client, () => 201, { rules: { fail: "open" }, reportTraffic: false });
    const response = await fetch(`http://${address}/`, POST);
    const { code, detail } = await response.json();
    assert.deepEqual([response.status, response.headers.get("retry-after"), code], [503, "1", "store-unavailable"]);
    assert.match(detail, /^something other than the store answered \(status-foreign\)/);
  }
});

test("a proxy that cannot reach the store is an outage", async () => {
  const client = clientOf(await serve((_, res) => void res.writeHead(502).end()));
  const address = await SERVICES.express5(client, () => 201, { rules: { fail: "open" }, reportTraffic: false });
  assert.equal(await resultOf(address, POST), "unprotected");
});

test("a message is delivered again soon, and is not handled", async () => {
  const decision = await clientOf((await answering(404)).address).consume("k", null, () => assert.fail());
  assert.deepEqual([decision.reason, "delayMs" in decision && decision.delayMs], ["store_failed", 1000]);
});

test("a completion is repeated until the store answers", async () => {
  const node = await scriptedNode(({ res }, nth) => {
    if (nth === 0) return GRANTED;
    return nth < 3 ? void res.writeHead(404).end() : { recorded: "answer", expires_at_unix_ms: 1 };
  });
  assert.deepEqual(await clientOf(node.address).run("k", null, () => 1), { status: "executed", value: 1 });
});
