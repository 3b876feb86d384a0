// What is particular to each framework. What callers see of all of them is tested by sdk/conformance.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type IncomingMessage, request, type ServerResponse } from "node:http";
import { connect } from "node:http2";
import { createRequire } from "node:module";
import { Readable } from "node:stream";
import { buffer, text } from "node:stream/consumers";
import { pipeline } from "node:stream/promises";
import { describe, test } from "node:test";
import compression from "compression";
import express5, { type ErrorRequestHandler } from "express";
import Fastify from "fastify";
import { Hono } from "hono";
import { cors } from "hono/cors";
import * as forExpress from "../src/adapters/express.js";
import * as forFastify from "../src/adapters/fastify.js";
import * as forHono from "../src/adapters/hono.js";
import * as forWeb from "../src/adapters/web.js";
import { Client, type Contract, currentExecution, executionOf, newKey } from "../src/index.js";
import { ContractCache } from "../src/middleware/contracts.js";
import { atEnd, eventually, serve, startStore, textOf } from "./support.js";

const express4: typeof express5 = createRequire(import.meta.url)("express4");
const logged: string[] = [];
const client = new Client({ nodes: [(await startStore()).address], log: (message) => logged.push(message) });
const headersOf = (key: string) => ({ "idempotency-key": key, "content-type": "application/json" });
const initOf = (key: string, headers = {}, body = '{"n":1}') => ({
  method: "POST",
  headers: { ...headersOf(key), ...headers },
  body,
});
const post = (address: string, key: string, headers = {}) => fetch(`http://${address}/`, initOf(key, headers));
const shown = async (response: Response) =>
  `${response.status} ${response.headers.get("idempotency-status")} ${await response.text()}`;
const recordOf = (key: string) => client.lookup("default", key);

for (const [name, express] of Object.entries({ express4, express5 })) {
  describe(name, () => {
    test("a caller that hangs up before the body is parsed stops neither the parser nor a piped response", async () => {
      const [key, begun, hungUp] = [newKey(), Promise.withResolvers<void>(), Promise.withResolvers<void>()];
      const app = express().use(forExpress.idempotency(client));
      app.use((req, _res, next) => {
        req.socket.once("close", () => setImmediate(() => next(void hungUp.resolve())));
        begun.resolve();
      });
      app.use(
        express.json(),
        (req, res) => void pipeline(Readable.from(["got ", `${req.body?.n}`]), res).catch(() => {}),
      );
      const address = await serve(createServer(app));
      const caller = request(`http://${address}/`, { method: "POST", headers: headersOf(key) }).on("error", () => {});
      caller.end('{"n":1}');
      await begun.promise;
      caller.destroy();
      await hungUp.promise;
      assert.equal(await shown(await post(address, key)), "200 replayed got 1");
    });

    test("a caller that closes its side while the key is reserved still has its body parsed", async () => {
      const app = express().use((req, _res, next) => void req.socket.once("end", () => next()));
      app.use(forExpress.idempotency(client), express.json(), (req, res) => void res.end(`got ${req.body?.n}`));
      // Without this option the socket is in that state for a moment only, which a busy service meets.
      const address = await serve(Object.assign(createServer(app), { httpAllowHalfOpen: true }));
      const caller = request(`http://${address}/`, { method: "POST", headers: headersOf(newKey()) });
      caller.end('{"n":1}', () => caller.socket?.end());
      const [response] = await once(caller, "response");
      assert.equal(`${await once(response, "data")}`, "got 1");
    });

    test("a body reaches its parser whenever it arrives, and the execution its handler", async () => {
      const app = express().use((req, _res, next) =>
        req.query.late ? void eventually(() => req.complete).then(() => next()) : next(),
      );
      app.use(
        forExpress.idempotency(client),
        forExpress.idempotency(client),
        express.text({ type: () => true, limit: "2mb" }),
      );
      app.use(
        (req, res) =>
          void res.send(`${req.body.length} ${currentExecution() === executionOf(req) && executionOf(req)?.attempt}`),
      );
      const address = await serve(createServer(app));
      for (const [query, length] of [
        ["", 0],
        ["late=1", 0],
        ["late=1", 9],
        ["", 200_000],
        ["", 1_500_000],
      ] as const) {
        const response = await fetch(`http://${address}/?${query}`, initOf(newKey(), {}, "x".repeat(length)));
        assert.equal(await shown(response), `200 executed ${length} 1`);
      }
    });

    test("an exception lets a repeatable key lapse, also before an error handler, unless it follows the response", async () => {
      const app = express()
        .set("env", "test")
        .use(forExpress.idempotency(client, { rules: { repeatable: true } }));
      app.use((req, res) => {
        if (req.get("answer")) res.send("done");
        throw new Error("broken");
      });
      const handler: ErrorRequestHandler = (error, _req, res, next) =>
        res.headersSent ? next(error) : void res.status(500).send("sorry");
      const address = await serve(createServer(app.use(forExpress.noteError, handler)));
      assert.equal(await shown(await post(address, newKey())), "500 unknown sorry");
      assert.equal(await shown(await post(address, newKey(), { answer: "1" })), "200 executed done");
    });

    test("headers of earlier middleware are not stored, and named trailers are", async () => {
      const key = newKey();
      const app = express().use((req, res, next) =>
        next(void res.set("access-control-allow-origin", req.get("origin"))),
      );
      app.use(
        forExpress.idempotency(client, { rules: { headers: ["X-Sum", "link", "access-control-allow-origin"] } }),
        (_req, res) => {
          res.writeHead(201, ["link", "<a>", "link", "<b>", "trailer", "x-sum"]).addTrailers({ "x-sum": "7" });
          res.end("ä", "latin1");
        },
      );
      const address = await serve(createServer(app));
      for (const origin of ["https://one.test", "https://other.test"]) {
        const caller = request(`http://${address}/`, { method: "POST", headers: { ...headersOf(key), origin } }).end();
        const [response] = (await once(caller, "response")) as [IncomingMessage];
        const { link, "access-control-allow-origin": allowed } = response.headers;
        assert.deepEqual(
          [[...(await buffer(response))], link, allowed, response.trailers["x-sum"]],
          [[0xe4], "<a>, <b>", origin, "7"],
        );
      }
    });
  });
}

test("a large response keeps its backpressure, with and without a compression around it", async () => {
  const chunk = Buffer.alloc(64 * 1024, "x");
  const app = express5().use(compression(), forExpress.idempotency(client));
  app.use((req, res) =>
    pipeline(Readable.from(Array(100).fill(chunk)), res.status(Number(req.get("status"))).type("text")),
  );
  const address = await serve(createServer(app));
  for (const status of ["200", "429"]) {
    for (const coding of ["gzip", "identity"]) {
      const response = await post(address, newKey(), { status, "accept-encoding": coding });
      assert.equal((await response.arrayBuffer()).byteLength, 100 * chunk.length);
    }
  }
});

test("the middleware works on a plain server, and the log names the right order", async () => {
  const protect = forExpress.idempotency(client);
  const address = await serve(async (req: IncomingMessage, res: ServerResponse) => {
    if (req.headers.early) await text(req);
    protect(req, res, () => (req.headers.throw ? assert.fail("broken") : text(req).then((body) => res.end(body))));
  });
  assert.equal(await shown(await post(address, newKey())), '200 executed {"n":1}');
  assert.match(await shown(await post(address, newKey(), { early: "1" })), /^500 null .*body-consumed/);
  await assert.rejects(post(address, newKey(), { throw: "1" }), TypeError);
  assert.match(logged.join(), /the handler threw/);
  assert.match(logged.join(), /before what reads the body/);
});

test("Fastify: inject, a replaced payload, hooks, and HTTP/2", async () => {
  const app = Fastify({ http2: true });
  atEnd(() => app.close());
  const hooks: string[] = [];
  app.addHook("onRequest", async (_request, reply) => void reply.header("x-early", "1"));
  app.addHook("preParsing", async (request, _reply, payload) =>
    request.headers.replace ? Readable.from(payload) : payload,
  );
  app.addHook("onSend", async (_request, _reply, payload) => `${payload}!`);
  app.addHook("onResponse", async () => void hooks.push("response"));
  app.register(forFastify.idempotency(client));
  app.post("/", async (request) => `${JSON.stringify(request.body)} ${currentExecution() === executionOf(request)}`);
  const session = connect(await app.listen({ host: "127.0.0.1", port: 0 }));
  atEnd(() => session.close());
  const viaHttp2 = async (headers: object) => {
    const stream = session.request({ ":method": "POST", ":path": "/", ...headers }).end('{"n":1}');
    const [head] = await once(stream, "response");
    return [head["idempotency-status"], head["x-early"], await text(stream)];
  };
  const injected = async (headers: object) => {
    const response = await app.inject({ method: "POST", url: "/", headers: { ...headers }, payload: '{"n":1}' });
    return [response.headers["idempotency-status"], response.headers["x-early"], response.body];
  };
  for (const send of [viaHttp2, injected]) {
    for (const more of [{}, { replace: "1" }]) {
      const headers = { ...headersOf(newKey()), ...more };
      assert.deepEqual(await send(headers), ["executed", "1", '{"n":1} true!']);
      assert.deepEqual(await send(headers), ["replayed", "1", '{"n":1} true!']);
    }
  }
  await eventually(() => hooks.length === 8);
});

test("Hono: earlier headers are those of each request, and waitUntil gets the work", async () => {
  const [key, work] = [newKey(), [] as Promise<unknown>[]];
  const app = new Hono().use(cors({ origin: (origin) => origin }), forHono.idempotency(client));
  app.post("/", async (c) => c.json(await c.req.json(), 201));
  const context = {
    waitUntil: (promise: Promise<unknown>) => work.push(promise),
    passThroughOnException() {},
    props: {},
  };
  for (const [origin, status] of [
    ["https://one.test", "executed"],
    ["https://other.test", "replayed"],
  ]) {
    const response = await app.request("/", initOf(key, { origin }), {}, context);
    assert.equal(response.headers.get("access-control-allow-origin"), origin);
    assert.equal(await shown(response), `201 ${status} {"n":1}`);
  }
  assert.equal((await Promise.all(work)).length, 2);
});

describe("Request to Response", () => {
  const requestOf = (key: string) => new Request("http://shop.test/", initOf(key));

  test("an exception reaches the caller; one of a callback executes nothing", async () => {
    const [key, verdicts] = [newKey(), [] as string[]];
    const protect = forWeb.idempotency(client, { onVerdict: ({ verdict }) => verdicts.push(verdict) });
    await assert.rejects(protect(() => Promise.reject(new Error("broken")))(requestOf(key)), /broken/);
    assert.deepEqual([await protect.settle(), verdicts, (await recordOf(key))?.state], [0, ["died"], "completed"]);
    const guarded = forWeb.idempotency(client, { tenant: () => Promise.reject(new Error("no session")) });
    await assert.rejects(guarded(() => assert.fail("executed"))(requestOf(newKey())), /no session/);
  });

  test("a late response is recorded for the retries", async () => {
    const [key, late] = [newKey(), Promise.withResolvers<Response>()];
    const handler = forWeb.idempotency(client)((request) => {
      executionOf(request)?.setDisposition("lapses", { graceMs: 60_000, late: late.promise });
      return new Response("timeout", { status: 504 });
    });
    assert.equal(await shown(await handler(requestOf(key))), "504 unknown timeout");
    late.resolve(new Response("paid", { status: 201 }));
    assert.equal(await shown(await handler(requestOf(key))), "201 replayed paid");
  });

  test("a stop counts what it did not wait for, and holds its key", async () => {
    const [key, finish, begun] = [newKey(), Promise.withResolvers<Response>(), Promise.withResolvers<() => number>()];
    const protect = forWeb.idempotency(client, { maxProtected: 1, rules: { leaseMs: 5000, workAfterStopMs: 100_000 } });
    const handler = protect((request) => {
      begun.resolve(() => executionOf(request)?.remainingMs ?? 0);
      return finish.promise;
    });
    const responding = handler(requestOf(key));
    const remainingMs = await begun.promise;
    assert.match(await shown(await handler(requestOf(newKey()))), /^503 .*gateway-overloaded/);
    assert.equal(await protect.settle(10), 1);
    await eventually(() => remainingMs() > 60_000);
    finish.resolve(new Response("late"));
    await responding;
    assert.deepEqual([await protect.settle(), textOf((await recordOf(key))?.envelope?.body)], [0, "late"]);
  });
});

test("contracts are fetched once at a time, and the cache is bounded", async () => {
  const fetched: string[] = [];
  const cache = new ContractCache({
    contract: async (_, endpoint) => ({ revision: fetched.push(endpoint) }) as Contract,
  });
  const first = await Promise.all([cache.get("t", "kept"), cache.get("t", "kept"), cache.get("t", "evicted")]);
  assert.deepEqual(
    first.map((contract) => contract?.revision),
    [1, 1, 2],
  );
  await cache.get("t", "kept");
  for (let others = 0; others < 4095; others++) await cache.get("t", `${others}`);
  assert.equal((await cache.get("t", "kept"))?.revision, 1);
  assert.ok(((await cache.get("t", "evicted"))?.revision ?? 0) > 4000);
});
