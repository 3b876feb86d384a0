// What an application prints may reach a log or an error report, so it has no credential.

import assert from "node:assert/strict";
import { test } from "node:test";
import { inspect } from "node:util";
import express from "express";
import { idempotency } from "../src/adapters/express.js";
import { Client, currentExecution } from "../src/index.js";
import { GRANTED, scriptedNode, serve } from "./support.js";

test("no client, middleware, execution, event or error shows a credential", async () => {
  const { address } = await scriptedNode(({ body, req }) => (body?.nonce ? GRANTED : void req.socket.destroy()));
  for (const transport of [{}, { fetch }]) {
    const seen: unknown[] = [];
    const keep = (...values: unknown[]) => void seen.push(values);
    const token = `hfat_${"s3cret".padEnd(43, "x")}`;
    const client = new Client({ nodes: [address], token, attempts: 1, log: keep, ...transport });
    const app = express().use(idempotency(client, { onVerdict: keep, reportTraffic: false }));
    app.post("/", (_req, res) => {
      keep(currentExecution());
      res.sendStatus(401);
    });
    const headers = { "idempotency-key": "k", authorization: "s3cret", cookie: "s3cret" };
    await fetch(`http://${await serve(app)}`, { method: "POST", headers });
    await client.lookup("shop", "k").catch(keep);
    keep(
      client,
      idempotency(client, {
        endpoint: "github",
        webhook: { sender: "github", secrets: ["s3cret"] },
        reportTraffic: false,
      }),
    );
    const printed = inspect(seen, { depth: null, showHidden: true });
    assert.match(printed, /Execution.*HoldfastError/s);
    assert.doesNotMatch(printed, /s3cret/);
    await client.close();
  }
});
