// States of the real program for the console to show: a busy shop, the loss of a region, and a held clock.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createHash, randomBytes } from "node:crypto";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { atEnd, eventually, type Json, temporaryFolder } from "./harness.js";
import { holdfast, type Node, startCluster, startNode } from "./nodes.js";

/** The fields of a Reserve. */
export interface Request {
  tenant: string;
  key: string;
  endpoint?: string;
  client_version?: string;
  fingerprint?: string;
  lease_ms?: number;
  wait_ms?: number;
  correlation_id?: string;
  /** The original request, in place of `fingerprint`. */
  request?: { method: string; path: string };
}

const base64 = (text: string) => Buffer.from(text).toString("base64");

export const reserve = (node: Node, request: Request) =>
  node.call("reserve", { fingerprint: request.request ? undefined : "aa", repeatable: true, ...request });

export async function grant(node: Node, request: Request): Promise<string> {
  const withNonce = { ...request, nonce: randomBytes(16).toString("hex") };
  return eventually(async () => {
    const response = await reserve(node, withNonce);
    assert.equal(response.outcome, "granted", JSON.stringify(response));
    return response.token;
  });
}

export function complete(node: Node, { tenant, key }: Request, token: string, body = '{"status":"paid"}') {
  const envelope = { status: 201, headers: [["content-type", "application/json"]], body_base64: base64(body) };
  return node.call("complete", { tenant, key, token, envelope });
}

/** Stores a 500 for a new key. */
export async function fail(node: Node, request: Request): Promise<void> {
  const [{ tenant, key }, token] = [request, await grant(node, request)];
  await node.call("complete", { tenant, key, token, envelope: { status: 500, headers: [], body_base64: "" } });
}

/** Lets the lease of a new key expire, after a checkpoint and the report of a cause, if given. Returns its token. */
export async function abandon(node: Node, request: Request, step?: string, cause?: string): Promise<string> {
  const { tenant, key } = request;
  const token = await grant(node, { ...request, lease_ms: 2000 });
  if (step)
    await node.call("checkpoint", { tenant, key, token, checkpoint: { name: step, data_base64: base64(step) } });
  if (cause) await node.call("extend", { tenant, key, token, lease_ms: 50, cause });
  await eventually(async () => (await node.ctl("key", "show", "--", tenant, key)).record.state !== "held");
  return token;
}

/** Lets an attempt complete after its key was granted again. It needs several regions, and `on_lapse = "regrant"`. */
export async function runTwice(node: Node, request: Request): Promise<void> {
  const late = await abandon(node, request);
  await complete(node, request, await grant(node, request), '{"shipment":"sh_2291"}');
  await complete(node, request, late, '{"shipment":"sh_2290"}');
}

/** Sends a completed key with other requests, often enough for a finding. */
export async function reuseKey(node: Node, request: Request): Promise<void> {
  await complete(node, request, await grant(node, request));
  for (let count = 0; count < 34; count++) await reserve(node, { ...request, fingerprint: "bb" });
}

export async function applyPolicies(node: Node, text: string, actor: string, reason: string): Promise<void> {
  const file = join(temporaryFolder(), "payments.toml");
  writeFileSync(file, text);
  await node.ctl("policy", "apply", file, "--shorten", "--actor", actor, "--reason", reason);
}

/** Sends the only report of a gateway. */
export async function reportTraffic(node: Node, endpoints: Json[]): Promise<void> {
  const sender = { reporter: randomBytes(16).toString("hex"), program: "holdfast-gateway/0.3.0" };
  assert.deepEqual(
    await node.call("traffic", { ...sender, sequence: 1, period_ms: 60_000, last: true, endpoints }),
    {},
  );
}

/** Waits until a page of the console has all of these texts in its HTML. */
export async function untilShown(node: Node, path: string, ...texts: string[]): Promise<void> {
  await eventually(async () => {
    const html = await (await fetch(`${node.url}/console/${path}`)).text();
    for (const text of texts) assert.ok(html.includes(text), `/console/${path} lacks ${text}: ${html}`);
    return true;
  });
}

const policies = (refundStage: string, webhookRetention: string) => `
[policy.charges]
endpoints = ["POST /v1/charges", "POST /v1/payouts"]
severity = "critical"
stage = "required"
owner = "payments on call"
retry_window = "3d"

[policy.refunds]
endpoints = ["POST /v1/refunds"]
severity = "critical"
stage = "${refundStage}"
retry_window = "3d"

[policy.orders]
endpoints = ["POST /v1/orders", "POST /v1/shipments"]
severity = "high"
owner = "fulfilment"

[policy.webhooks]
endpoints = ["POST /v1/webhooks/*"]
severity = "medium"
retention = "${webhookRetention}"
`;

/** The key of an order, in the form of a UUID. */
function keyOf(order: number): string {
  const hex = createHash("sha256").update(`${order}`).digest("hex");
  return hex.replace(/^(.{8})(.{4}).(.{3}).(.{3})(.{12}).*/, "$1-$2-4$3-a$4-$5");
}

/** Tenant, endpoint and client version of the shop's traffic. Frequent ones are repeated. */
const CALLERS = [
  ["acme", "POST /v1/charges", "checkout-web/5.2.0"],
  ["acme", "POST /v1/orders", "checkout-web/5.2.0"],
  ["acme", "POST /v1/charges", "acme-ios/4.1.3"],
  ["globex", "POST /v1/charges", "globex-pos/2.8.1"],
  ["acme", "POST /v1/charges", "checkout-web/5.2.0"],
  ["acme", "POST /v1/shipments", "warehouse/1.14.0"],
  ["acme", "POST /v1/orders", "acme-ios/4.1.3"],
  ["globex", "POST /v1/webhooks/bank", "bank-hooks/1.0.2"],
  ["acme", "POST /v1/charges", "acme-android/3.9.1"],
  ["globex", "POST /v1/charges", "globex-pos/2.8.1"],
  ["acme", "POST /v1/refunds", "back-office/7.0.4"],
] as const;

async function placeOrder(node: Node, order: number, caller: readonly [string, string, string]): Promise<void> {
  const [tenant, endpoint, client_version] = caller;
  const request = { tenant, key: keyOf(order), endpoint, client_version };
  const { token } = await reserve(node, request);
  if (token) await complete(node, request, token);
  if (token && order % 7 === 0) await reserve(node, request);
}

/** Places about `perSecond` orders a second, in waves, until the last test has run. */
export function keepOrdering(node: Node, perSecond: number): void {
  let isRunning = true;
  const loop = (async () => {
    for (let order = 1000; isRunning; order++) {
      await placeOrder(node, order, CALLERS[order % CALLERS.length] ?? CALLERS[0]);
      await sleep((1000 / perSecond) * (1 + 0.4 * Math.sin(performance.now() / 9000)));
    }
  })();
  atEnd(() => {
    isRunning = false;
    return loop;
  });
}

/** What a gateway reports of one caller. Old versions of the app send some requests without a key. */
function trafficOf([tenant, endpoint, client_version]: readonly [string, string, string], at: number): Json {
  const [executed, replayed] = [9_000 - 700 * at, 130 - 10 * at];
  const without_key = client_version === "acme-ios/4.1.3" && endpoint.endsWith("orders") ? 212 : 0;
  const client = { client_version, requests: executed + replayed + without_key, without_key, retries: replayed };
  return {
    ...{ tenant, endpoint, with_key: executed + replayed, without_key, unprotected: without_key },
    verdicts: { executed, replayed, ...(without_key ? { "no-key": without_key } : {}) },
    clients: [client],
    replay_ages: [replayed - 4, 3, 1, 0, 0, 0, 0, 0, 0],
  };
}

export interface Shop {
  /** The node of each region. */
  eu: Node;
  us: Node;
  ap: Node;
  /** A key with an unknown outcome and a checkpoint, and a completed one. */
  unknown: Request;
  completed: Request;
  conflict: Json;
}

/** Starts a shop in three regions that has something to show on every page. */
export async function busyShop(): Promise<Shop> {
  const [eu, us, ap] = (await startCluster({ partitions: 4, tenants: "registered" })) as [Node, Node, Node];
  await applyPolicies(eu, policies("optional", "5d"), "ada", "first policies, ticket 790");
  const quotas = { acme: 20_000, globex: 10_000, "acme-sandbox": 50, drill: 1000 };
  for (const [name, keys] of Object.entries(quotas)) {
    const signature = ["--actor", "ada", "--reason", "contract 17"];
    await eu.ctl("tenant", "create", name, "--max-keys", `${keys}`, ...signature);
  }
  await applyPolicies(eu, policies("required", "2d"), "ada", "refunds are required, ticket 812");

  const charge = { tenant: "acme", endpoint: "POST /v1/charges", client_version: "checkout-web/5.2.0" };
  const story = { request: { method: "POST", path: "/v1/charges" }, correlation_id: keyOf(900) };
  const unknown = { ...charge, ...story, key: keyOf(901) };
  const completed = { ...charge, key: keyOf(902), client_version: "acme-android/3.9.0" };
  const drill = holdfast("drill", "--address", eu.url, "--actor", "ada", "--reason", "weekly drill");
  await Promise.all([
    abandon(eu, unknown, "card-authorised"),
    abandon(eu, { ...charge, key: keyOf(903) }, undefined, "timeout"),
    abandon(eu, { ...charge, key: keyOf(904), tenant: "globex", client_version: "globex-pos/2.8.1" }),
    abandon(eu, { ...charge, key: keyOf(905) }),
    runTwice(eu, {
      tenant: "acme",
      key: keyOf(906),
      endpoint: "POST /v1/shipments",
      client_version: "warehouse/1.14.0",
    }),
    reuseKey(eu, completed),
  ]);
  const verdict = ["--not-executed", "--actor", "ada", "--reason", "the bank has no charge, ticket 815"];
  await eu.ctl("key", "resolve", "acme", keyOf(905), ...verdict);
  for (let order = 0; order < 47; order++) {
    await placeOrder(eu, order, CALLERS[order % CALLERS.length] ?? CALLERS[0]);
    const trial = { ...charge, tenant: "acme-sandbox", key: keyOf(order), client_version: "checkout-web/5.3.0-rc1" };
    await complete(eu, trial, await grant(eu, trial));
  }
  await reportTraffic(eu, CALLERS.map(trafficOf));
  assert.equal((await drill).code, 0, (await drill).stdout + (await drill).stderr);
  await untilShown(eu, "", "OutcomesUnknown", "ConflictsOpen", "KeysReused", "QuotaNear");
  await untilShown(eu, "", "3 requests with an unknown outcome");
  const [conflict] = (await eu.ctl("conflicts")).conflicts;
  return { eu, us, ap, unknown, completed, conflict };
}

/** Kills the region us, and waits until another one has taken its home over. */
export async function loseRegion({ eu, us }: Shop): Promise<void> {
  await us.stop();
  await untilShown(eu, "", "Region us", "KeysInDoubt");
  await eventually(async () => !(await (await fetch(`${eu.url}/console/`)).text()).includes("HomeWithoutLease"));
}

/** Starts a node whose clock is three hours ahead of its log time. It needs faketime. */
export async function heldClock(): Promise<Node> {
  const node = await startNode();
  await grant(node, { tenant: "acme", key: "order-1" });
  await node.stop();
  const library = execFileSync("faketime", ["-m", "-f", "+0", "printenv", "LD_PRELOAD"], { encoding: "utf8" }).trim();
  node.env = { LD_PRELOAD: library, FAKETIME: "+3h", FAKETIME_DONT_FAKE_MONOTONIC: "1" };
  await node.start();
  await untilShown(node, "", "ClockHeld");
  return node;
}
