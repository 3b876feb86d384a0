// The header that a policy names for the version of a client.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, newKey } from "../src/index.js";
import { resultOf, SERVICES } from "./services.js";
import { applyPolicy, GRANTED, scriptedNode, startStore } from "./support.js";

const post = (address: string, headers: Record<string, string>) =>
  resultOf(address, { headers: { "idempotency-key": newKey(), "user-agent": "okhttp/4 (Android)", ...headers } });

test("reservations and traffic reports name the client by the header, or else by User-Agent", async () => {
  const contract = {
    ...{ revision: 1, severity: "high", stage: "required", consistency: "regional", fail: "closed" },
    ...{ on_lapse: "regrant", lease_ms: 30_000, retention_ms: 60_000, max_body_bytes: 1024 },
    ...{ headers: [], fingerprint_headers: [], client_header: "x-app-version" },
  };
  const node = await scriptedNode(({ path }) => {
    if (path.startsWith("/v1/contract")) return contract;
    return path === "/v1/reserve" ? GRANTED : { outcome: "stored", expires_at_unix_ms: 1 };
  });
  const client = new Client({ nodes: [node.address] });
  const address = await SERVICES.express5(client, () => 201, {});
  for (const version of ["shop/2.1 (beta)", "v".repeat(70), " "]) await post(address, { "x-app-version": version });
  await post(address, {});
  await client.close();
  const bodies = (path: string) => node.calls.filter((call) => call.path === path).map(({ body }) => body);
  const expected = ["shop/2.1", "v".repeat(64), "okhttp/4", "okhttp/4"];
  assert.deepEqual(
    bodies("/v1/reserve").map((body) => body.client_version),
    expected,
  );
  for (const name of expected) assert.ok(JSON.stringify(bodies("/v1/traffic")).includes(`"${name}"`), name);
});

test("each version has its own rate of new keys", async () => {
  const store = await startStore();
  await applyPolicy(
    store.address,
    `[policy.pay]
    endpoints = ["POST /"]
    severity = "high"
    client_header = "x-app-version"
    limits = { keys_per_second_per_client = 1 }`,
  );
  const client = new Client({ nodes: [store.address] });
  for (const [name, service] of Object.entries(SERVICES)) {
    const address = await service(client, () => 201, {});
    const storm = await Promise.all(Array.from({ length: 20 }, () => post(address, { "x-app-version": `${name}/1` })));
    assert.ok(storm.includes("rate-limited"), name);
    assert.equal(await post(address, { "x-app-version": `${name}/2` }), "executed", name);
  }
});
