// The middleware changes nothing but its own headers: random handlers behave alike without it, with it, and with a key.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { createServer, type IncomingMessage, request, type Server } from "node:http";
import { createRequire } from "node:module";
import { Readable } from "node:stream";
import { pipeline } from "node:stream/promises";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { gzipSync } from "node:zlib";
import { createAdaptorServer } from "@hono/node-server";
import express5, { type ErrorRequestHandler } from "express";
import Fastify from "fastify";
import { Hono, type MiddlewareHandler } from "hono";
import { HTTPException } from "hono/http-exception";
import * as forExpress from "../src/adapters/express.js";
import * as forFastify from "../src/adapters/fastify.js";
import * as forHono from "../src/adapters/hono.js";
import * as forWeb from "../src/adapters/web.js";
import { Client, newKey } from "../src/index.js";
import { hex } from "../src/platform/bytes.js";
import { sha256 } from "../src/platform/sha256.js";
import { eventually, seededRandom, serve, startStore } from "./support.js";

const CASES = 50;
const JSON_TYPE = { "content-type": "application/json" };
const REQUESTS: Record<string, [headers: object, body: string | Buffer]> = {
  none: [{}, ""],
  empty: [JSON_TYPE, ""],
  json: [JSON_TYPE, '{"n": [1, "ä"]}'],
  chunked: [{ ...JSON_TYPE, "transfer-encoding": "chunked" }, '{"n":2}'],
  malformed: [JSON_TYPE, '{"n":'],
  gzip: [{ ...JSON_TYPE, "content-encoding": "gzip" }, gzipSync('{"n":3}')],
  form: [{ "content-type": "application/x-www-form-urlencoded" }, "a=1&b[c]=2"],
  long: [{ "content-type": "text/plain" }, "x".repeat(300_000)],
};
const CHOICES = {
  request: Object.keys(REQUESTS),
  /** Whether the body is read before the middleware. */
  isReadEarly: [false, true],
  status: [200, 201, 204, 302, 307, 404, 408, 429, 500, 503],
  reason: ["", "Custom"],
  cookies: [[], ["a=1"], ["a=1; Path=/", "b=2; Expires=Wed, 21 Oct 2037 07:28:00 GMT"]],
  headers: [{}, { location: "/next", "x-own": "1" }, { "content-type": "text/csv", "cache-control": "no-store" }],
  body: ["none", "whole", "long", "bytes in chunks", "texts in chunks", "fails at once", "fails later"],
  throws: [0, 0, 0, 0, 0, 422, 500],
};
type Case = { [Name in keyof typeof CHOICES]: (typeof CHOICES)[Name][number] };

const express4: typeof express5 = createRequire(import.meta.url)("express4");
const Hono4: typeof Hono = createRequire(import.meta.url)("hono4").Hono;
const logged: unknown[] = [];
const client = new Client({ nodes: [(await startStore()).address], log: (...entry) => logged.push(entry) });
/** Set by middleware before and behind the one under test. */
const [outer, inner] = [new AsyncLocalStorage<string>(), new AsyncLocalStorage<string>()];
const contexts = () => `${outer.getStore()} ${inner.getStore()}`;
let current: Case;
/** The async context of the last listener of `finish`. */
let finishedIn: string | undefined;

/** What every handler does: it throws, or returns a body that shows what it has seen. */
async function work(parsed: unknown, errorOf: (status: number) => Error) {
  await nextTurn();
  if (current.throws) throw errorOf(current.throws);
  const { body, status } = current;
  const seen = `${contexts()} ${hex(sha256(JSON.stringify(parsed) ?? ""))}`;
  if (body === "none" || status === 204) return undefined;
  if (body === "whole" || body === "long") return body === "long" ? seen.repeat(5000) : seen;
  const chunks = async function* () {
    for (const chunk of body === "fails at once" ? [] : [seen, "ä"]) {
      yield body === "texts in chunks" ? chunk : Buffer.from(chunk);
      await nextTurn();
    }
    if (body.startsWith("fails")) throw new Error("broken");
  };
  return chunks();
}

const withStatus = (statusCode: number) => Object.assign(new Error("thrown"), { statusCode });

function expressServer(express: typeof express5, isProtected: boolean): Server {
  const parsers = express.Router();
  parsers.use(express.json(), express.urlencoded({ extended: true }), express.text({ limit: "1mb" }));
  const app = express().use((_req, res, next) => outer.run("outer", () => next(void res.cookie("early", "1"))));
  app.use((req, res, next) => (current.isReadEarly ? parsers(req, res, next) : next()));
  if (isProtected) app.use(forExpress.idempotency(client));
  app.use((req, res, next) => (current.isReadEarly ? next() : parsers(req, res, next)));
  app.use((_req, _res, next) => inner.run("inner", next));
  app.post("/", async (req, res, next) => {
    try {
      const body = await work(req.body, withStatus);
      res.status(current.status).set(current.headers).statusMessage = current.reason;
      for (const cookie of current.cookies) res.append("set-cookie", cookie);
      if (typeof body === "object") return await pipeline(body, res);
      finishedIn = undefined;
      res.once("finish", () => (finishedIn = contexts())).send(body);
    } catch (error) {
      next(error);
    }
  });
  const onError: ErrorRequestHandler = (error, _req, res, _next) =>
    res.headersSent ? res.destroy() : res.status(error.statusCode ?? 500).send(error.message);
  return createServer(app.use(onError));
}

async function fastifyServer(isProtected: boolean): Promise<Server> {
  const app = Fastify();
  app.addHook("onRequest", (_request, reply, done) => outer.run("outer", done, void reply.header("x-early", "1")));
  if (isProtected) app.register(forFastify.idempotency(client));
  // Fastify's parsers lose the context of `onRequest`, so plugins enter it again.
  app.addHook("preHandler", (_request, _reply, done) => outer.run("outer", () => inner.run("inner", done)));
  app.post("/", async (request, reply) => {
    const body = await work(request.body, withStatus);
    reply.code(current.status).headers(current.headers).raw.statusMessage = current.reason;
    for (const cookie of current.cookies) reply.header("set-cookie", cookie);
    return reply.send(typeof body === "object" ? Readable.from(body) : body);
  });
  await app.ready();
  return app.server;
}

async function webResponse(parsed: string): Promise<Response> {
  const body = await work(parsed, (status) => new HTTPException(status as 500, { message: "thrown" }));
  const headers = [...Object.entries(current.headers), ...current.cookies.map((cookie) => ["set-cookie", cookie])];
  const content = typeof body === "object" ? Readable.toWeb(Readable.from(body)) : body;
  return new Response(content as BodyInit, {
    status: current.status,
    statusText: current.reason,
    headers: headers as [string, string][],
  });
}

function honoServer(App: typeof Hono, isProtected: boolean): Server {
  const early: MiddlewareHandler = async (c, next) => {
    if (current.isReadEarly) await c.req.text();
    c.header("set-cookie", "early=1");
    await outer.run("outer", next);
    c.header("x-reason", c.res.statusText);
  };
  const app = new App().use(early);
  if (isProtected) app.use(forHono.idempotency(client));
  app.use((_c, next) => inner.run("inner", next));
  app.post("/", async (c) => webResponse(await c.req.text()));
  return createAdaptorServer({ fetch: app.fetch, overrideGlobalObjects: false }) as Server;
}

function webServer(isProtected: boolean): Server {
  const handler = async (request: Request) => webResponse(await request.text());
  const wrapped = isProtected ? forWeb.idempotency(client)(handler) : handler;
  const fetch = (request: Request) => outer.run("outer", wrapped, request);
  return createAdaptorServer({ fetch, overrideGlobalObjects: false }) as Server;
}

/** What a caller sees, without the middleware's headers and the framing. Of a broken response, only that it is. */
async function observe(address: string, more: object) {
  const [headers, body] = REQUESTS[current.request] ?? [];
  finishedIn = "none";
  const caller = request(`http://${address}/`, {
    method: "POST",
    agent: false,
    headers: { connection: "keep-alive", ...headers, ...more },
  });
  try {
    const [response] = (await once(caller.end(body), "response")) as [IncomingMessage];
    const digest = hex(sha256(Buffer.concat(await response.toArray())));
    // Whether the server for Hono has sent the head when a body fails depends on the timing.
    if (current.body.startsWith("fails") && response.statusMessage === "Internal Server Error") return "broken";
    const isCompared = (name: string) =>
      !/^(idempoten|holdfast-|stripe-should-retry$|date$|content-length$|transfer-encoding$)/.test(name);
    return {
      status: `${response.statusCode} ${response.statusMessage}`,
      headers: Object.fromEntries(Object.entries(response.headers).filter(([name]) => isCompared(name))),
      digest,
      finishedIn: await eventually(() => finishedIn),
    };
  } catch (error) {
    assert.equal((error as NodeJS.ErrnoException).code, "ECONNRESET");
    return "broken";
  }
}

const SERVERS: Record<string, (isProtected: boolean) => Server | Promise<Server>> = {
  express4: (isProtected) => expressServer(express4, isProtected),
  express5: (isProtected) => expressServer(express5, isProtected),
  fastify: fastifyServer,
  hono4: (isProtected) => honoServer(Hono4, isProtected),
  hono5: (isProtected) => honoServer(Hono, isProtected),
  web: webServer,
};

for (const [name, serverOf] of Object.entries(SERVERS)) {
  test(`${name}: handlers behave as without the middleware`, async (context) => {
    // The server for Hono prints every error of a body.
    context.mock.method(console, "error", () => {});
    const random = seededRandom((message) => context.diagnostic(message));
    const [bare, protectedAddress] = [await serve(await serverOf(false)), await serve(await serverOf(true))];
    const likeTimeouts: string[] = [];
    for (let count = 0; count < CASES; count++) {
      const chosen = Object.entries(CHOICES).map(([choice, values]) => [choice, values[random(values.length)]]);
      current = Object.fromEntries(chosen);
      const expected = { ...current, seen: await observe(bare, {}) };
      const key = newKey();
      // Fastify answers that error with the handler's status while the handler waits, exactly as after `handlerTimeout`.
      if (name === "fastify" && current.body === "fails at once" && [408, 503].includes(current.status))
        likeTimeouts.push(key);
      for (const headers of [{}, { "idempotency-key": key }])
        assert.deepEqual({ ...current, seen: await observe(protectedAddress, headers) }, expected);
    }
    const usual = /^\["(a replay will lack a header|an attempt has no outcome.*"cause":"(disconnect|exception Error)")/;
    const isUsual = (entry: string) =>
      usual.test(entry) || likeTimeouts.some((key) => entry.includes(`"${key}","cause":"timeout"`));
    const unexpected = logged.splice(0).filter((entry) => !isUsual(JSON.stringify(entry)));
    assert.deepEqual(unexpected, []);
  });
}
