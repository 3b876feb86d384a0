// A framework answers with the status of an exception: that of a provider after an effect, or that of a limiter.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";
import { test } from "node:test";
import rateLimit from "@fastify/rate-limit";
import { getRequestListener } from "@hono/node-server";
import { sign } from "@octokit/webhooks-methods";
import express, { type ErrorRequestHandler } from "express";
import Fastify from "fastify";
import { Hono } from "hono";
import Stripe from "stripe";
import * as forExpress from "../src/adapters/express.js";
import * as forFastify from "../src/adapters/fastify.js";
import * as forHono from "../src/adapters/hono.js";
import { Client, childKey, currentExecution, type MiddlewareOptions, newKey } from "../src/index.js";
import { blocksOf } from "./guides.js";
import { resultOf } from "./services.js";
import { type Json, REPOSITORY, serve, start, startStore, storeBinary, temporaryFolder } from "./support.js";

const express4: typeof express = createRequire(import.meta.url)("express4");
const store = await startStore("--severity", "critical");
const newClient = () => new Client({ nodes: [store.address], log() {} });
const client = newClient();
const rules = { waitMs: 0 };
const keyed = (key: string, body = "100") => ({ body, headers: { "idempotency-key": key } });

/** Answers with the status at the end of the path. */
const provider = await serve((req, res) => {
  res.statusCode = Number(req.url?.slice(-3));
  res.end('{"error":{"message":"no"}}');
});
const [host = "", port = ""] = provider.split(":");
const stripe = new Stripe("sk_test", { host, port, protocol: "http", maxNetworkRetries: 0, telemetry: false });
const callProvider = (status: number) => () => stripe.invoices.retrieve(`${status}`);
const refuse = (statusCode: number) => () =>
  Promise.reject(Object.assign(new Error("refused"), { statusCode, headers: { "retry-after": "1" } }));
const answerError: ErrorRequestHandler = (error, _req, res, _next) => void res.sendStatus(error.statusCode ?? 500);

type Service = (client: Client, options: MiddlewareOptions<unknown>, work: () => Promise<unknown>) => Promise<string>;

const SERVICES = {
  "Express 4 with noteError"(client, options, work) {
    const app = express4().use(forExpress.idempotency(client, options));
    app.post("/", (_req, res, next) => void work().then(() => res.end(), next));
    return serve(app.use(forExpress.noteError, answerError));
  },
  "Express 5 without noteError"(client, options, work) {
    const app = express().use(forExpress.idempotency(client, options));
    return serve(app.post("/", (_req, res) => work().then(() => res.end())).use(answerError));
  },
  async Fastify(client, options, work) {
    const app = Fastify().register(forFastify.idempotency(client, options));
    await app.post("/", () => work().then(() => "paid")).ready();
    return serve(app.server);
  },
  Hono(client, options, work) {
    const app = new Hono().use(forHono.idempotency(client, options));
    app.post("/", (c) => work().then(() => c.text("paid"))).onError((error: Json, c) => c.text("no", error.statusCode));
    return serve(getRequestListener(app.fetch, { overrideGlobalObjects: false }));
  },
} satisfies Record<string, Service>;

/** Sends the requests to a handler whose first run calls `fail`. Returns their results, and the flag of each run. */
async function attempts(service: Service, fail: () => unknown, sends: RequestInit[], options = {}, caller = client) {
  const flags: unknown[] = [];
  const address = await service(caller, { rules, reportTraffic: false, ...options }, async () => {
    assert.equal(currentExecution()?.previousCheckpoint, undefined);
    if (flags.push(currentExecution()?.possibleDuplicate) === 1) await fail();
  });
  const results: string[] = [];
  for (const init of sends) results.push(await resultOf(address, init));
  return `${results} ${flags}`;
}

const twice = (init: RequestInit = keyed(newKey())) => [init, init];
const FLAGGED = "released,executed false,true";
const HELD = "unknown,in-progress false";

for (const [name, service] of Object.entries(SERVICES)) {
  test(`${name}: the status of a provider's error flags the retry, and a corrected request`, async () => {
    for (const status of [401, 429]) assert.equal(await attempts(service, callProvider(status), twice()), FLAGGED);
    const key = newKey();
    assert.equal(await attempts(service, callProvider(402), [keyed(key), keyed(key, "another card")]), FLAGGED);
  });

  test(`${name}: a provider's error holds a signed event, and neither a limiter nor a forgery holds one`, async () => {
    const signature = await sign("secret", "{}");
    const event = () =>
      twice({ body: "{}", headers: { "x-github-delivery": newKey(), "x-hub-signature-256": signature } });
    const signed = { webhook: { sender: "github", secrets: ["secret"] } };
    assert.equal(await attempts(service, callProvider(429), event(), signed), HELD);
    assert.equal(await attempts(service, refuse(429), event(), signed), FLAGGED);
    const unverified = { webhook: { receiver: "github", header: "x-github-delivery" } };
    for (const fail of [refuse(401), callProvider(429)])
      assert.equal(await attempts(service, fail, event(), unverified), FLAGGED);
  });
}

test("a handler that states that it has done nothing causes no flag", async () => {
  const fail = () => {
    currentExecution()?.setDisposition("released");
    return refuse(429)();
  };
  assert.equal(await attempts(SERVICES.Fastify, fail, twice()), "released,executed false,false");
});

test("@fastify/rate-limit uses up no attempts, and leaves nothing to resolve or to reconcile", async () => {
  let isOpen = false;
  const app = Fastify().register(forFastify.idempotency(client, { rules, tenant: "limited" }));
  await app.register(rateLimit, { hook: "preHandler", max: 0, allowList: () => isOpen });
  await app.post("/", async () => "paid").ready();
  const [address, request] = [await serve(app.server), keyed(newKey())];
  for (let refusals = 0; refusals < 65; refusals++) assert.equal(await resultOf(address, request), "released");
  for await (const { state } of client.list("limited")) assert.equal(state, "released");
  isOpen = true;
  assert.equal(await resultOf(address, request), "executed");
});

// The first has the default retention, and the second a longer one.
for (const severity of ["high", "critical"]) {
  test(`${severity}: notes take nothing from the quota of an endpoint, and are kept as long as its keys`, async () => {
    const { address } = await startStore("--severity", "high");
    const [caller, file] = [new Client({ nodes: [address] }), join(temporaryFolder(), "policies.toml")];
    writeFileSync(file, `[policy.pay]\nendpoints = ["POST /"]\nseverity = "${severity}"\nlimits = { max_keys = 24 }\n`);
    const apply = ["policy", "apply", file, "--actor", "test", "--reason", "test", "--shorten"];
    execFileSync(storeBinary(), ["ctl", "--address", `http://${address}`, ...apply], { stdio: "pipe" });
    for (let order = 0; order < 20; order++)
      assert.equal(await attempts(SERVICES.Fastify, refuse(401), twice(), {}, caller), FLAGGED, `order ${order}`);
    const key = newKey();
    await attempts(SERVICES.Fastify, refuse(401), [keyed(key)], {}, caller);
    const expiry = async (of: string) => Number((await caller.lookup("default", of))?.expiresAt);
    assert.ok((await expiry(key)) - (await expiry(childKey(key, "holdfast-thrown-status"))) < 60_000);
  });
}

test("a note that cannot be read or written loses no flag", async (t) => {
  const blind = newClient();
  t.mock.method(blind, "lookup", () => Promise.reject(new Error("no answer")));
  assert.equal(await attempts(SERVICES.Fastify, refuse(429), twice(), {}, blind), FLAGGED);

  const full = newClient();
  t.mock.method(full, "reserve", async (call: Json) =>
    call.key.startsWith("child.") ? { outcome: "limited" } : client.reserve(call),
  );
  assert.equal(await attempts(SERVICES.Fastify, refuse(429), twice(), {}, full), FLAGGED);

  const key = newKey();
  const failAfterStep = () => currentExecution()?.checkpoint("charged").then(refuse(429));
  assert.equal(await attempts(SERVICES.Fastify, failAfterStep, twice(keyed(key)), {}, full), HELD);
  assert.equal((await client.lookup("default", key))?.checkpoint?.name, "charged");
});

test("where the exception is not seen, the handler of the guide charges once", async () => {
  const guide = readFileSync(join(REPOSITORY, "docs/guides/failures.md"), "utf8");
  const remedy = blocksOf(guide).find(({ kind }) => kind === "js")?.code ?? assert.fail("the guide has no handler");
  const trap = remedy.replace("/v1/charges", "/trap").replace(/next\(new Error.*/, "next(cause);");
  let charges = 0;
  const serveShop = (app: express.Express) => {
    new Function("app", "charge", "sendInvoice", remedy + trap)(app, () => ++charges, callProvider(429));
    return serve(app.use(answerError));
  };
  const folder = temporaryFolder();
  const settings = `
    listen = "127.0.0.1:0"
    admin_listen = "127.0.0.1:0"
    nodes = ["${store.address}"]
    tenant = "default"
    [[route]]
    path = "/{*rest}"
    upstream = ["http://${await serveShop(express())}"]
    wait = "0ms"`;
  writeFileSync(join(folder, "gateway.toml"), settings);
  const { match } = await start(storeBinary(), ["gateway", "--config", "gateway.toml"], /serves .* on (\S+)\n/, folder);
  for (const address of [match[1], await serveShop(express().use(forExpress.idempotency(client, { rules })))]) {
    for (const [path, expected] of Object.entries({ "/trap": 2, "/v1/charges": 1 })) {
      charges = 0;
      for (const init of twice()) await resultOf(address + path, init);
      assert.equal(charges, expected, path);
    }
  }
});
