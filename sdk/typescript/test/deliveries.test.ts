// The delivery of a webhook that has not completed its key stays with the store, in every middleware.

import assert from "node:assert/strict";
import { rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import Stripe from "stripe";
import { Client, type MiddlewareOptions, NotNow, newKey, scopedKey } from "../src/index.js";
import { resultOf, SERVICES } from "./services.js";
import {
  eventually,
  GRANTED,
  type Json,
  problem,
  run,
  scriptedNode,
  start,
  startStore,
  stop,
  storeBinary,
  temporaryFolder,
} from "./support.js";

const store = await startStore();
const client = new Client({ nodes: [store.address], log() {} });
const secret = "whsec_test";
const signed = (tenant: string): MiddlewareOptions<unknown> => ({
  tenant,
  endpoint: "hooks",
  webhook: { sender: "stripe", secrets: [secret] },
  rules: { waitMs: 0, leaseMs: 1000 },
  reportTraffic: false,
});
const fail = () => Promise.reject(new Error("it fails"));

function delivery(id: string, more: Record<string, string> = {}) {
  const body = JSON.stringify({ id, note: "Zoë" }, null, 2);
  const signature = Stripe.webhooks.generateTestHeaderString({ payload: body, secret });
  return { method: "POST", body, headers: { "stripe-signature": signature, ...more } };
}

async function kept(tenant: string, key: string): Promise<Json> {
  const path = `${tenant}/${encodeURIComponent(scopedKey("hooks", key))}`;
  return ((await (await fetch(`http://${store.address}/v1/keys/${path}`)).json()) as Json).delivery ?? undefined;
}

for (const [name, service] of Object.entries(SERVICES)) {
  test(`${name}: a failed delivery is kept without credentials`, async () => {
    const needed = { "x-shopify-hmac-sha256": "mac", "x-topic": "orders" };
    const secrets = { authorization: "Bearer a", cookie: "a=b", "x-api-key": "a", "x-signatures-token": "a" };
    for (const handler of [fail, () => 400, () => Promise.reject(new NotNow())]) {
      const [id, host] = [newKey(), await service(client, handler, signed(name))];
      const sent = delivery(id, { ...needed, ...secrets });
      await resultOf(`${host}/hooks?a=%20b`, sent);
      const { method, path, headers, body_base64 } = await kept(name, `stripe:${id}`);
      assert.deepEqual([method, path, `${Buffer.from(body_base64, "base64")}`], ["POST", "/hooks?a=%20b", sent.body]);
      const found = Object.fromEntries(headers);
      assert.partialDeepStrictEqual(found, { ...needed, host, "stripe-signature": sent.headers["stripe-signature"] });
      for (const header of [...Object.keys(secrets), "connection"]) assert.equal(found[header], undefined);
    }
  });

  test(`${name}: a delivery that meets a running attempt is kept until that ends`, async () => {
    const [begun, gate] = [Promise.withResolvers<void>(), Promise.withResolvers<number>()];
    const handler = () => {
      begun.resolve();
      return gate.promise;
    };
    const host = await service(client, handler, signed(name));
    const first = resultOf(host, delivery("slow"));
    await begun.promise;
    const [refusal, found] = [await resultOf(host, delivery("slow")), await kept(name, "stripe:slow")];
    gate.resolve(200);
    assert.deepEqual([refusal, found?.method, await first], ["in-progress", "POST", "executed"]);
    assert.equal(await kept(name, "stripe:slow"), undefined);
  });
}

test("an unverified delivery keeps its id, and needs its whole body", async () => {
  const webhook = { receiver: "shop", header: "x-event-key" };
  const host = await SERVICES.express5(client, fail, { ...signed("own"), webhook, rules: { maxRequestBytes: 10 } });
  await resultOf(host, { body: "short", headers: { "x-event-key": "1" } });
  await resultOf(host, { body: "a little too long", headers: { "x-event-key": "2" } });
  assert.equal(Object.fromEntries((await kept("own", "shop:1")).headers)["x-event-key"], "1");
  assert.equal(await kept("own", "shop:2"), undefined);
});

test("only messages and failed webhooks say what they are, and a failure to keep one changes nothing", async () => {
  const node = await scriptedNode(({ path, body, res }) => {
    if (path === "/v1/reserve") return body.key.endsWith("held") ? { outcome: "outcome_unknown", attempt: 1 } : GRANTED;
    if (path === "/v1/end") return { outcome: "stored", expires_at_unix_ms: 1 };
    if (path === "/v1/complete") return { recorded: "answer", expires_at_unix_ms: 1 };
    return problem(res, "forbidden", { retryable: false });
  });
  const own = new Client({ nodes: [node.address], log() {} });
  const options = { ...signed("own"), rules: { stage: "required" } } as const;
  const unverified = { receiver: "shop", header: "idempotency-key" };
  for (const webhook of [options.webhook, unverified, undefined]) {
    const host = await SERVICES.express5(own, () => 200, { ...options, webhook });
    assert.equal(await resultOf(host, delivery("a", { "idempotency-key": "a" })), "executed");
    assert.equal(await resultOf(host, delivery("held", { "idempotency-key": "held" })), "outcome-unknown");
  }
  await own.consume("message", 1, () => own.consume("nested", 1, () => {}));
  await own.run("run", 1, () => {});
  const calls = node.calls.filter(({ path }) => path === "/v1/reserve" || path === "/v1/keep");
  const { worker } = calls[0]?.body ?? {};
  assert.match(worker, /^[0-9a-f]{16}$/);
  const [ofSigned, ofUnverified, plain] = [`signed_webhook ${worker}`, "unverified_webhook", ""];
  assert.deepEqual(
    calls.map(({ body }) => (body.delivery ? "keep" : [body.kind, body.worker].join(" ").trim())),
    [ofSigned, ofSigned, "keep", ofUnverified, ofUnverified, "keep", plain, plain, `job ${worker}`, plain, plain],
  );
});

test("an event that was held for an hour is acknowledged, and delivered again after the verdict", async () => {
  const data = temporaryFolder();
  const dev = [storeBinary(), "dev", "--listen", "127.0.0.1:0", "--health-listen", "127.0.0.1:0", "--data-dir", data];
  const startNode = async (...clock: string[]) => {
    const { child, match } = await start("env", [...clock, ...dev], /serves .* on (127\.0\.0\.1:\d+)\n/);
    const ctl = (...args: string[]) => run(storeBinary(), ["ctl", "--address", `http://${match[1]}`, ...args]);
    return { child, ctl, client: new Client({ nodes: [match[1] as string], log() {} }) };
  };
  const [before, key] = [await startNode(), scopedKey("hooks", "stripe:old")];
  await resultOf(await SERVICES.express5(before.client, fail, signed("shop")), delivery("old"));
  await eventually(async () => (await before.client.lookup("shop", key))?.state === "outcome_unknown");
  await before.client.close();
  await stop(before.child);

  // The program `faketime` would stand between this test and the node, and pass no signal on.
  const preload = (await run("faketime", ["-m", "-f", "+0", "printenv", "LD_PRELOAD"])).stdout.trim();
  const later = await startNode(`LD_PRELOAD=${preload}`, "FAKETIME=+2h", "FAKETIME_DONT_FAKE_MONOTONIC=1");
  // libfaketime has opened these by now, and would leave them behind.
  for (const name of ["faketime_shm", "sem.faketime_sem"])
    rmSync(`/dev/shm/${name}_${later.child.pid}`, { force: true });
  await later.ctl("clock", "accept", "--reason", "test");
  const [bodies, verdicts, hosts] = [[] as string[], [] as string[], [] as string[]];
  for (const service of Object.values(SERVICES)) {
    const options = { ...signed("shop"), onVerdict: ({ verdict }: Json) => verdicts.push(verdict) };
    hosts.push(await service(later.client, (body) => bodies.push(body) && 200, options));
    const response = await fetch(`http://${hosts.at(-1)}`, delivery("old"));
    const answer = [response.status, response.headers.get("idempotency-status"), await response.text()];
    assert.deepEqual([...answer, verdicts.pop()], [200, "kept", "", "outcome-unknown"]);
  }
  const claim = await later.client.claim({ tenant: "shop", key, worker: "test" });
  assert.ok(claim.outcome === "claimed" && (await later.client.resolveNotExecuted(claim.grant, "test", "test")));
  const file = join(temporaryFolder(), "secret");
  writeFileSync(file, secret, { mode: 0o600 });
  await later.ctl(
    "key",
    "redeliver",
    "shop",
    "--endpoint",
    "hooks",
    "--to",
    `http://${hosts[0]}`,
    "--secret-file",
    file,
  );
  assert.deepEqual([bodies, verdicts], [[delivery("old").body], ["executed"]]);
});
