// What limits the connections of a client, and what they may carry.

import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { type AddressInfo, createServer } from "node:net";
import { test } from "node:test";
import { Client } from "../src/index.js";
import { sleep, within } from "../src/platform/timers.js";
import { eventually, failureOf, GRANTED, scriptedNode } from "./support.js";

const RESERVE = { tenant: "shop", key: "k", digest: Uint8Array.of(1) };
const IN_PROGRESS = { outcome: "in_progress", retry_after_ms: 1 };
const times = <T>(length: number, call: () => T) => Array.from({ length }, call);

test("connections limits the calls over fetch, with or without a key", async () => {
  let [open, mostOpen] = [0, 0];
  const node = await scriptedNode(async () => {
    mostOpen = Math.max(mostOpen, ++open);
    await sleep(5);
    open--;
    return { outcome: "mismatch" };
  });
  const client = new Client({ nodes: [node.address], fetch, connections: 3 });
  await Promise.all([...times(20, () => client.reserve(RESERVE)), ...times(20, () => client.takeConflict("1", "w"))]);
  assert.ok(mostOpen <= 3, `${mostOpen} calls were in flight`);
});

test("a new request over fetch outlasts a time limit in the queue of a node that is not behind", async () => {
  const node = await scriptedNode(() => sleep(50).then(() => ({ outcome: "mismatch" })));
  const client = await new Client({ nodes: [node.address], fetch, connections: 1, attemptTimeoutMs: 400 }).connect();
  await Promise.all(times(12, () => client.reserve({ ...RESERVE, isNewRequest: true })));
});

for (const fetcher of [undefined, fetch]) {
  test(`more waiting calls than connections neither fail nor delay others, over ${fetcher ? "fetch" : "node:http"}`, async () => {
    let [waiting, mostWaiting] = [0, 0];
    const node = await scriptedNode(async ({ body }) => {
      if (!body.wait_ms) return body.key === "other" ? GRANTED : IN_PROGRESS;
      mostWaiting = Math.max(mostWaiting, ++waiting);
      await sleep(body.wait_ms);
      waiting--;
      return IN_PROGRESS;
    });
    const client = new Client({ nodes: [node.address], fetch: fetcher, connections: 2, attempts: 1, deadlineMs: 1000 });
    const calls = Promise.all(times(8, () => client.reserve({ ...RESERVE, waitMs: 500 })));
    await eventually(() => waiting >= 2);
    await client.reserve({ ...RESERVE, key: "other" });
    assert.equal(waiting, 2);
    assert.deepEqual(
      [new Set((await calls).map(({ outcome }) => outcome)), mostWaiting],
      [new Set(["in_progress"]), 2],
    );
  });
}

test("over fetch, a call without a place to wait in gets its outcome before its wait ends", async () => {
  const hasEnded = Promise.withResolvers<void>();
  let asked = 0;
  const node = await scriptedNode(({ body }) => {
    if (body.wait_ms) return hasEnded.promise.then(() => ({ outcome: "mismatch" }));
    return body.key === "quick" && ++asked > 1 ? { outcome: "mismatch" } : IN_PROGRESS;
  });
  const client = new Client({ nodes: [node.address], fetch, connections: 1 });
  const slow = client.reserve({ ...RESERVE, waitMs: 20_000 });
  await eventually(() => node.calls.some(({ body }) => body.wait_ms));
  const quick = await within(5000, client.reserve({ ...RESERVE, key: "quick", waitMs: 20_000 }));
  hasEnded.resolve();
  await slow;
  assert.equal(quick?.outcome, "mismatch");
});

test("nothing is written if a plain connection replaces that of TLS, also for a session", async (t) => {
  let [received, open] = ["", 0];
  const server = createServer((socket) => {
    open++;
    socket.on("close", () => open--).on("error", () => {});
    socket.on("data", (chunk) => {
      received += chunk;
      socket.destroy();
    });
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  const { request } = http;
  const replaced = t.mock.method(http, "request", (options: object) =>
    request({ ...options, agent: new http.Agent() }),
  );
  const nodes = [`https://127.0.0.1:${(server.address() as AddressInfo).port}`];
  const client = new Client({ nodes, token: `hfat_${"A".repeat(43)}`, attempts: 1 });
  const failures = await Promise.all(times(4, () => failureOf(client.reserve(RESERVE))));
  await eventually(() => open === 0);
  assert.equal(received, "");
  assert.ok(replaced.mock.calls.some(({ arguments: [options] }) => Object(options).path === "/v1/session"));
  for (const { message, definite } of failures) assert.ok(definite && message.includes("by a plain one"), message);
});
