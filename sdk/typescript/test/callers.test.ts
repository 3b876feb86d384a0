// What the conformance suite cannot see of receivers and callers.

import assert from "node:assert/strict";
import { test } from "node:test";
import { idempotency, type WebOptions } from "../src/adapters/web.js";
import { Client, newKey } from "../src/index.js";
import { startStore } from "./support.js";

const logged: unknown[] = [];
const client = new Client({ nodes: [(await startStore()).address], log: (message) => void logged.push(message) });
const service = (options: WebOptions) =>
  idempotency(client, { reportTraffic: false, ...options })(() => new Response("done"));

test("an unverified webhook needs a receiver and one place, and takes no secrets", () => {
  const changes = [
    { receiver: "" },
    { header: undefined },
    { header: "x id" },
    { members: ["/id"] },
    { secrets: ["s"] },
  ];
  for (const change of changes)
    assert.throws(() => service({ webhook: { receiver: "shop", header: "x-id", ...change } as never }), TypeError);
});

test("without the header Host, the key belongs to the host of the URL, and nothing is logged", async () => {
  const [handler, headers] = [service({}), { "idempotency-key": newKey(), "x-api-key": "secret" }];
  const results: string[] = [];
  for (const host of ["shop.test", "other.test", "shop.test:8443"]) {
    const response = await handler(new Request(`http://${host}/`, { method: "POST", headers }));
    results.push(response.headers.get("idempotency-status") ?? (await response.json()).code);
  }
  assert.deepEqual([results, logged], [["executed", "other-caller", "replayed"], []]);
});

test("a rule that is a text is not taken for true", () => {
  for (const name of ["repeatable", "sharedKeys"])
    assert.throws(() => service({ rules: { [name]: "false" } }), /true or false/);
});
