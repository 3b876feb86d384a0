// Executions whose response is not the end of their work: timeouts, failures around a response.

import assert from "node:assert/strict";
import { createServer, type Server } from "node:http";
import { createRequire } from "node:module";
import { describe, test } from "node:test";
import { handle } from "@hono/aws-lambda";
import { createAdaptorServer } from "@hono/node-server";
import compression from "compression";
import express5, { type ErrorRequestHandler, type RequestHandler } from "express";
import Fastify from "fastify";
import { Hono } from "hono";
import { compress } from "hono/compress";
import { timeout } from "hono/timeout";
import * as forExpress from "../src/adapters/express.js";
import * as forFastify from "../src/adapters/fastify.js";
import * as forHono from "../src/adapters/hono.js";
import * as forWeb from "../src/adapters/web.js";
import { Client, currentExecution, type Execution, newKey } from "../src/index.js";
import { hex } from "../src/platform/bytes.js";
import { sha256 } from "../src/platform/sha256.js";
import { eventually, GRANTED, problem, scriptedNode, serve, startStore } from "./support.js";

const require = createRequire(import.meta.url);
const express4: typeof express5 = require("express4");
const Hono4: typeof Hono = require("hono4").Hono;
const connectTimeout: (ms: number) => RequestHandler = require("connect-timeout");
const logged: [string, unknown][] = [];
const client = new Client({ nodes: [(await startStore()).address], log: (...entry) => logged.push(entry) });
const initOf = (key: string) => ({ method: "POST", headers: { "idempotency-key": key } });
const requestOf = (key: string) => new Request("http://shop.test/", initOf(key));
const shown = async (response: Response) =>
  `${response.status} ${response.headers.get("idempotency-status")} ${await response.text()}`;
const stateOf = async (key: string) => (await client.lookup("default", key))?.state;
const answerError: ErrorRequestHandler = (error, _req, res, next) =>
  res.headersSent ? next(error) : void res.status(error.status ?? 500).send("sorry");

const TIMEOUT_MS = 1000;
const LEASE_MS = 600;

/** A charge whose first attempt lasts until `finish`, and the calls of its key. */
function slowCharge() {
  const [key, gate, executions] = [newKey(), Promise.withResolvers<void>(), [] as Execution[]];
  return {
    key,
    finish: gate.resolve,
    flags: () => executions.map((execution) => execution.possibleDuplicate),
    async run() {
      if (executions.push(currentExecution() as Execution) === 1) await gate.promise;
    },
    send: async (address: string) => shown(await fetch(`http://${address}/`, initOf(key))),
    /** Waits until the lease has been extended by its length, or has ended. */
    async isExtended() {
      const end = () => performance.now() + (executions[0]?.remainingMs ?? 0);
      const before = end();
      await eventually(() => executions[0]?.remainingMs === 0 || end() > before + LEASE_MS);
      return end() > before + LEASE_MS;
    },
  };
}

for (const [name, express] of Object.entries({ express4, express5 })) {
  describe(name, { concurrency: true }, () => {
    const appOf = (limit: RequestHandler, handler: RequestHandler, leaseMs = LEASE_MS, repeatable = true) => {
      const protect = forExpress.idempotency(client, { rules: { leaseMs, repeatable, waitMs: 0 } });
      const app = express().set("env", "test").use(limit, protect, compression());
      return serve(createServer(app.post("/", handler).use(answerError)));
    };

    test("after connect-timeout the key is held while the handler runs, and retries get its response", async () => {
      const charge = slowCharge();
      const address = await appOf(
        connectTimeout(TIMEOUT_MS),
        (_req, res, next) =>
          charge
            .run()
            .then(() => void res.status(201).location("/1").json({ id: 1 }))
            .catch(next),
        LEASE_MS,
        false,
      );
      assert.equal(await charge.send(address), "503 unknown sorry");
      assert.ok(await charge.isExtended());
      assert.match(await charge.send(address), /^409 .*in-progress/);
      charge.finish();
      await eventually(async () => (await stateOf(charge.key)) === "completed");
      const replay = await fetch(`http://${address}/`, initOf(charge.key));
      assert.deepEqual(
        [replay.headers.get("content-type"), replay.headers.get("location"), await shown(replay), charge.flags()],
        ["application/json; charset=utf-8", "/1", '201 replayed {"id":1}', [false]],
      );
    });

    test("a handler that ends silently after a timeout of the application's own flags the retry", async () => {
      const charge = slowCharge();
      const limit: RequestHandler = (_req, res, next) => {
        setTimeout(() => res.headersSent || res.status(408).send("slow"), TIMEOUT_MS);
        next();
      };
      const address = await appOf(limit, async (_req, res) => {
        await charge.run();
        if (!res.headersSent) res.status(201).send("paid");
      });
      assert.equal(await charge.send(address), "408 unknown slow");
      assert.ok(await charge.isExtended());
      charge.finish();
      await eventually(async () => (await stateOf(charge.key)) === "lapsed");
      assert.deepEqual([await charge.send(address), charge.flags()], ["201 executed paid", [false, true]]);
    });

    test("by default, a handler that outlives a failure does not run again, even after Retry-After", async () => {
      for (const [headers, state] of [
        [{}, "completed"],
        [{ "retry-after": "1" }, "outcome_unknown"],
      ] as const) {
        const charge = slowCharge();
        const handler: RequestHandler = (_req, res) => res.status(503).set(headers).send("slow") && charge.run();
        const address = await appOf((_req, _res, next) => next(), handler, LEASE_MS, false);
        assert.equal(await charge.send(address), "503 unknown slow");
        charge.finish();
        await eventually(async () => (await stateOf(charge.key)) === state);
        assert.match(await charge.send(address), /^503 replayed slow|outcome-unknown/);
      }
    });

    test("a handler with callbacks keeps its lease after connect-timeout, and a status is not guessed", async () => {
      const charge = slowCharge();
      const handler: RequestHandler = (_req, res, next) =>
        void charge
          .run()
          .then(() => res.send("paid"))
          .catch(next);
      const address = await appOf(connectTimeout(TIMEOUT_MS), handler, 300_000);
      assert.equal(await charge.send(address), "503 unknown sorry");
      assert.match(await charge.send(address), /^409 .*in-progress/);
      charge.finish();
      await eventually(async () => (await stateOf(charge.key)) === "lapsed");
      assert.deepEqual([await charge.send(address), charge.flags()], ["200 executed paid", [false, true]]);
    });

    test("a body that fails before its first byte shows and stores no success", async () => {
      const [key, protect] = [newKey(), forExpress.idempotency(client, { rules: { leaseMs: LEASE_MS } })];
      const app = express().set("env", "test");
      app.post("/", protect, (_req, res, next) => next(res.writeHead(201) && new Error("broken")));
      await assert.rejects(fetch(`http://${await serve(createServer(app))}/`, initOf(key)), TypeError);
      await eventually(async () => (await stateOf(key)) === "outcome_unknown");
    });
  });
}

describe("a failure after a stored success is logged and counted", () => {
  type Options = { onVerdict(event: { verdict: string }): void };
  const withExpress = (express: typeof express5) => (options: Options, commit: () => Promise<void>) => {
    const app = express().set("env", "test").use(forExpress.idempotency(client, options));
    app.post("/", (_req, res, next) => {
      res.status(201).send("paid");
      return express === express4 ? commit().catch(next) : commit();
    });
    return createServer(app);
  };
  const fastify = async (options: Options, commit: () => Promise<void>) => {
    const app = Fastify().register(forFastify.idempotency(client, options));
    app.post("/", async (_request, reply) => {
      reply.code(201).send("paid");
      await commit();
    });
    await app.ready();
    return app.server;
  };
  const servers = { express4: withExpress(express4), express5: withExpress(express5), fastify };
  for (const [name, serverOf] of Object.entries(servers)) {
    test(name, async () => {
      const [charge, verdicts] = [slowCharge(), [] as string[]];
      const commit = () => charge.run().then(() => Promise.reject(new Error("not committed")));
      const address = await serve(await serverOf({ onVerdict: ({ verdict }) => verdicts.push(verdict) }, commit));
      assert.equal(await charge.send(address), "201 executed paid");
      charge.finish();
      await eventually(() => verdicts.length > 1);
      const fields = { endpoint: "POST /", tenant: "default", keySha256: hex(sha256(charge.key)) };
      assert.deepEqual(verdicts, ["executed", "failed-late"]);
      assert.deepEqual(logged.at(-1), ["the application failed after its response was stored", fields]);
    });

    test(`${name}: a success is replayed if its handler throws at once`, async () => {
      const { send } = slowCharge();
      const verdicts: string[] = [];
      const options: Options = { onVerdict: ({ verdict }) => verdicts.push(verdict) };
      const address = await serve(await serverOf(options, () => assert.fail("no mail was sent")));
      assert.equal(await send(address), "201 executed paid");
      await eventually(() => verdicts.length > 1);
      assert.deepEqual(verdicts, ["executed", "failed-late"]);
      assert.equal(await send(address), "201 replayed paid");
    });
  }
});

test("Fastify: after handlerTimeout the key is held until the handler ends", async () => {
  const charge = slowCharge();
  const app = Fastify({ handlerTimeout: TIMEOUT_MS });
  app.register(forFastify.idempotency(client, { rules: { leaseMs: LEASE_MS, repeatable: true } }));
  await app.post("/", () => charge.run().then(() => "paid")).ready();
  const address = await serve(app.server);
  assert.match(await charge.send(address), /^503 unknown .*FST_ERR_HANDLER_TIMEOUT/);
  assert.ok(await charge.isExtended());
  charge.finish();
  assert.deepEqual([await charge.send(address), charge.flags()], ["200 executed paid", [false, true]]);
});

for (const [name, App] of Object.entries({ hono4: Hono4, hono5: Hono })) {
  describe(name, { concurrency: true }, () => {
    const serveHono = (app: Hono) => serve(createAdaptorServer({ fetch: app.fetch }) as Server);

    test("after an earlier timeout the handler's response is stored, and a retry that timed out is not executed", async () => {
      const [charge, protect] = [slowCharge(), forHono.idempotency(client, { rules: { leaseMs: LEASE_MS } })];
      const app = new App().use(
        compress({ threshold: 0, contentTypeFilter: () => true }),
        timeout(TIMEOUT_MS),
        protect,
      );
      app.post("/", async (c) => {
        await charge.run();
        c.header("location", "/1");
        return c.json({ id: 1 }, 201);
      });
      const address = await serveHono(app);
      assert.equal(await charge.send(address), "504 null Gateway Timeout");
      assert.equal(await charge.send(address), "504 null Gateway Timeout");
      charge.finish();
      assert.equal(await protect.settle(), 0);
      const replay = await fetch(`http://${address}/`, initOf(charge.key));
      assert.deepEqual(
        [replay.headers.get("location"), await shown(replay), charge.flags()],
        ["/1", '201 replayed {"id":1}', [false]],
      );
    });

    test("a timeout whose answer the server has read leaves no rejected promise", async () => {
      const [charge, protect] = [slowCharge(), forHono.idempotency(client)];
      const app = new App().use(timeout(TIMEOUT_MS), protect);
      const address = await serveHono(app.post("/", (c) => charge.run().then(() => c.text("paid", 201))));
      assert.equal(await charge.send(address), "504 null Gateway Timeout");
      charge.finish();
      assert.deepEqual([await protect.settle(), await charge.send(address)], [0, "201 replayed paid"]);
    });

    test("a grant that comes after the timeout is released", async () => {
      const [charge, protect] = [slowCharge(), forHono.idempotency(client)];
      const app = new App().use(timeout(TIMEOUT_MS), protect);
      const address = await serveHono(
        app.post("/", (c) => charge.run().then(() => c.text("later", 429, { "retry-after": "1" }))),
      );
      for (const _send of [1, 2]) assert.equal(await charge.send(address), "504 null Gateway Timeout");
      charge.finish();
      assert.deepEqual([await protect.settle(), await stateOf(charge.key), charge.flags()], [0, "released", [false]]);
    });

    test("a handler that a queue calls in another async context is no timeout", async () => {
      const [queued, app] = [Promise.withResolvers<() => void>(), new App().use(forHono.idempotency(client))];
      app.use(compress({ threshold: 0 }), (_c, next) => new Promise((done) => queued.resolve(() => done(next()))));
      const address = await serveHono(app.post("/", (c) => c.text("paid", 201)));
      const sending = slowCharge().send(address);
      (await queued.promise)();
      assert.equal(await sending, "201 executed paid");
    });
  });
}

describe("Request to Response", () => {
  test("a body that fails before its first byte stores no success", async () => {
    const [key, protect] = [newKey(), forWeb.idempotency(client, { rules: { leaseMs: LEASE_MS } })];
    const body = () => new ReadableStream({ pull: () => Promise.reject(new Error("broken")) });
    const response = await protect(() => new Response(body(), { status: 201 }))(requestOf(key));
    assert.equal(response.headers.get("idempotency-status"), "unknown");
    await assert.rejects(response.text(), /broken/);
    await eventually(async () => (await stateOf(key)) === "outcome_unknown");
  });

  test("a response that cannot be copied reaches the server as it is", async () => {
    const used = new Response("read", { status: 415 });
    await used.text();
    assert.equal(await forWeb.idempotency(client)(() => used)(requestOf(newKey())), used);
  });

  test("an End is sent again after an extension that may have replaced its lease", async () => {
    const [extending, ending, order] = [Promise.withResolvers<void>(), Promise.withResolvers<void>(), [] as string[]];
    const node = await scriptedNode(async ({ path, body, res }) => {
      if (path === "/v1/reserve") return { ...GRANTED, lease_ms: 45_000 };
      if (path === "/v1/end") {
        ending.resolve();
        return order.push("end") && { outcome: "lapses" };
      }
      if (path !== "/v1/extend") return problem(res, "unknown", { retryable: false });
      extending.resolve();
      await ending.promise;
      return order.push("extend") && { outcome: "extended", lease_ms: body.lease_ms };
    });
    const protect = forWeb.idempotency(new Client({ nodes: [node.address] }), { reportTraffic: false });
    const handler = protect(() => extending.promise.then(() => new Response("sorry", { status: 500 })));
    assert.equal(await shown(await handler(requestOf("k"))), "500 unknown sorry");
    assert.deepEqual(order, ["end", "extend", "end"]);
  });

  test("a response of any status leaves as unrecorded while the store is away, and its End is sent again", async () => {
    let isAway = true;
    const node = await scriptedNode(({ path, res }) => {
      if (path === "/v1/reserve") return GRANTED;
      return path === "/v1/end" && !isAway ? { outcome: "released" } : problem(res, "no-leader");
    });
    const scripted = new Client({ nodes: [node.address], attempts: 1, log() {} });
    const protect = forWeb.idempotency(scripted, { reportTraffic: false, recordLimitMs: 50, rules: { statuses: [] } });
    const handler = protect(() => new Response("later", { status: 429, headers: { "retry-after": "1" } }));
    assert.equal(await shown(await handler(requestOf("k"))), "429 unrecorded later");
    isAway = false;
    assert.equal(await protect.settle(60_000), 0);
    assert.deepEqual([node.calls.at(-1)?.path, node.calls.at(-1)?.body.statuses], ["/v1/end", [100]]);
  });
});

describe("AWS Lambda: nothing is left to do when a handler that waits for settle returns", () => {
  const LARGE = "x".repeat(300_000);
  const options = { reportTraffic: false };
  const lambdas = {
    "serverless-http"() {
      const protect = forExpress.idempotency(client, options);
      const app = express5().use(protect, express5.text(), (req, res) => res.send(req.body ? LARGE : "small"));
      return { protect, invoke: require("serverless-http")(app) };
    },
    "@hono/aws-lambda"() {
      const protect = forHono.idempotency(client, options);
      const app = new Hono().use(protect).post("/", async (c) => c.text((await c.req.text()) ? LARGE : "small"));
      return { protect, invoke: handle(app) };
    },
  };
  for (const [name, lambdaOf] of Object.entries(lambdas)) {
    test(name, async () => {
      const { protect, invoke } = lambdaOf();
      for (const [body, answer, retry] of [
        ["", "small", 200],
        ["large", LARGE, 409],
      ]) {
        const headers = { "idempotency-key": newKey(), "content-type": "text/plain", host: "shop.test" };
        const requestContext = { http: { method: "POST" } };
        const event = { version: "2.0", rawPath: "/", rawQueryString: "", headers, requestContext, body };
        assert.equal((await invoke(event)).body, answer);
        assert.deepEqual([await protect.settle(), await stateOf(headers["idempotency-key"])], [0, "completed"]);
        assert.equal((await invoke(event)).statusCode, retry);
      }
    });
  }
});
