// A name of the store with several addresses. One that is silent must not look like an outage.

import assert from "node:assert/strict";
import dns, { type LookupAddress } from "node:dns";
import { connect } from "node:net";
import { test } from "node:test";
import { idempotency } from "../src/adapters/web.js";
import { Client } from "../src/index.js";
import { atEnd, start, startStore } from "./support.js";

const SILENT = "127.0.0.2";

test("a completed key is replayed through the second address, where the endpoint fails open", async (t) => {
  const { address } = await startStore();
  const port = Number(address.split(":")[1]);
  // It accepts nothing while it blocks, so the system drops further handshakes once its queue is full.
  const blocked = `net.createServer().listen({ host: "${SILENT}", port: ${port}, backlog: 1 }, () => {
    fs.writeSync(1, "listening");
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0);
  })`;
  await start(process.execPath, ["-e", blocked], /listening/);
  for (let queued = 0; queued < 4; queued++) {
    const socket = connect(port, SILENT).on("error", () => {});
    atEnd(() => socket.destroy());
  }
  const found = [SILENT, "127.0.0.1"].map((address) => ({ address, family: 4 }));
  t.mock.method(dns, "lookup", (_name: string, _options: object, done: (error: null, all: LookupAddress[]) => void) =>
    done(null, found),
  );
  const results: unknown[] = [];
  for (const node of [address, `store.test:${port}`]) {
    const client = new Client({ nodes: [node], discover: false });
    const handler = idempotency(client, { reportTraffic: false, rules: { fail: "open" } })(() => new Response());
    const request = new Request("http://shop.test/", { method: "POST", headers: { "idempotency-key": "k" } });
    results.push((await handler(request)).headers.get("idempotency-status"));
    await client.close();
  }
  assert.deepEqual(results, ["executed", "replayed"]);
});
