// A framework answers with the status of an exception: that of a provider after an effect, or that of a limiter.

import assert from "node:assert/strict";
import { createRequire } from "node:module";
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
import { Client, createFetch, currentExecution, type MiddlewareOptions, newKey } from "../src/index.js";
import { resultOf } from "./services.js";
import { type Json, serve, startStore } from "./support.js";

const express4: typeof express = createRequire(import.meta.url)("express4");
const client = new Client({ nodes: [(await startStore()).address], log() {} });
const rules = { waitMs: 0 };
const keyed = (key: string, body = "100") => ({ body, headers: { "idempotency-key": key, authorization: "ada" } });

/** Answers with the status at the end of the path. */
const provider = await serve((req, res) => {
  res.statusCode = Number(req.url?.slice(-3));
  res.setHeader("retry-after", "1").end('{"error":{"message":"no"}}');
});
const [host = "", port = ""] = provider.split(":");
const stripe = new Stripe("sk_test", { host, port, protocol: "http", maxNetworkRetries: 0, telemetry: false });
const callProvider = (status: number) => () => stripe.invoices.retrieve(`${status}`);
const refuse = (statusCode: number) => () =>
  Promise.reject(Object.assign(new Error("refused"), { statusCode, headers: { "retry-after": "1" } }));
const answerError: ErrorRequestHandler = (error, _req, res, _next) =>
  void res.set("retry-after", "1").sendStatus(error.statusCode ?? 500);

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
    app.setErrorHandler((error: Json, _request, reply) =>
      reply.code(error.statusCode).header("retry-after", "1").send("no"),
    );
    await app.post("/", () => work().then(() => "paid")).ready();
    return serve(app.server);
  },
  Hono(client, options, work) {
    const app = new Hono().use(forHono.idempotency(client, options));
    app
      .post("/", (c) => work().then(() => c.text("paid")))
      .onError((error: Json, c) => c.text("no", error.statusCode, { "retry-after": "1" }));
    return serve(getRequestListener(app.fetch, { overrideGlobalObjects: false }));
  },
} satisfies Record<string, Service>;

/** Sends the requests to a handler whose first run calls `fail`. Returns their results, and the flag of each run. */
async function attempts(service: Service, fail: () => unknown, sends: RequestInit[], options = {}) {
  const flags: unknown[] = [];
  const address = await service(client, { rules, reportTraffic: false, ...options }, async () => {
    if (flags.push(currentExecution()?.possibleDuplicate) === 1) await fail();
  });
  const results: string[] = [];
  for (const init of sends) results.push(await resultOf(address, init));
  return `${results} ${flags}`;
}

const twice = (init: RequestInit = keyed(newKey())) => [init, init];
const STORED = "executed,replayed false";
const RELEASED = "released,executed false,false";
const HELD = "unknown,in-progress false";

for (const [name, service] of Object.entries(SERVICES)) {
  test(`${name}: the status of a provider's error is a failure, even with its Retry-After`, async () => {
    for (const status of [401, 429, 503]) assert.equal(await attempts(service, callProvider(status), twice()), STORED);
    const throughHelper = () => createFetch({ attempts: 1 })(`http://${provider}/429`).then(refuse(429));
    assert.equal(await attempts(service, throughHelper, twice()), STORED);
  });

  test(`${name}: the exception of the service's own limiter invites the retry`, async () => {
    for (const status of [429, 503]) assert.equal(await attempts(service, refuse(status), twice()), RELEASED);
  });

  test(`${name}: a provider's error holds a signed event, and neither a limiter nor a forgery holds one`, async () => {
    const signature = await sign("secret", "{}");
    const event = () =>
      twice({ body: "{}", headers: { "x-github-delivery": newKey(), "x-hub-signature-256": signature } });
    const signed = { endpoint: "github", webhook: { sender: "github", secrets: ["secret"] } };
    assert.equal(await attempts(service, callProvider(429), event(), signed), HELD);
    assert.equal(await attempts(service, refuse(429), event(), signed), RELEASED);
    const unverified = { webhook: { receiver: "github", header: "x-github-delivery" } };
    assert.equal(await attempts(service, refuse(401), event(), unverified), RELEASED);
  });
}

test("a handler that states that it has done nothing causes no flag", async () => {
  const fail = () => {
    currentExecution()?.setDisposition("released");
    return callProvider(429)();
  };
  assert.equal(await attempts(SERVICES.Fastify, fail, twice()), RELEASED);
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
