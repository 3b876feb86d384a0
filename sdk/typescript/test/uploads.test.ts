// Uploads that break or stall behind the part that is compared, while the application reads them.

import assert from "node:assert/strict";
import { once } from "node:events";
import { type ClientRequest, type IncomingMessage, request } from "node:http";
import { connect } from "node:http2";
import { createRequire } from "node:module";
import type { AddressInfo, Socket } from "node:net";
import { Readable } from "node:stream";
import { text } from "node:stream/consumers";
import type { ReadableStream as WebStream } from "node:stream/web";
import { describe, test } from "node:test";
import { getRequestListener } from "@hono/node-server";
import express5 from "express";
import Fastify from "fastify";
import { Hono } from "hono";
import * as forExpress from "../src/adapters/express.js";
import * as forFastify from "../src/adapters/fastify.js";
import * as forHono from "../src/adapters/hono.js";
import * as forWeb from "../src/adapters/web.js";
import { Client, currentExecution, type Execution, type MiddlewareOptions, newKey } from "../src/index.js";
import { atEnd, eventually, serve, startStore } from "./support.js";

const client = new Client({ nodes: [(await startStore()).address] });
const BODY = "x".repeat(8192);
const HALF = BODY.length / 2;
const HOUR_MS = 3_600_000;
const LEASE_MS = 1500;

/** Gets the function that reads the body in its framework's way, and returns the status of its response. */
type Handler = (read: () => Promise<unknown>) => Promise<number>;
type Service = (options: MiddlewareOptions<unknown>, handler: Handler) => Promise<string>;

const withExpress =
  (express: typeof express5): Service =>
  (options, handler) => {
    const app = express().use(forExpress.idempotency(client, options), async (req, res) => {
      const read = () =>
        new Promise((resolve, reject) =>
          express.text()(req, res, (error) => (error || req.body !== BODY ? reject(error) : resolve(req.body))),
        );
      res.status(await handler(read)).end();
    });
    return serve(app);
  };

const withWeb =
  (read: (request: Request) => Promise<unknown>): Service =>
  (options, handler) => {
    const respond = async (request: Request) => new Response(null, { status: await handler(() => read(request)) });
    return serve(getRequestListener(forWeb.idempotency(client, options)(respond), { overrideGlobalObjects: false }));
  };

const SERVICES: Record<string, Service> = {
  express4: withExpress(createRequire(import.meta.url)("express4")),
  express5: withExpress(express5),
  async fastify(options, handler) {
    const app = Fastify().register(forFastify.idempotency(client, options));
    app.addContentTypeParser("text/plain", (_request, payload, done) => done(null, payload));
    app.post("/", async ({ body }, reply) => reply.code(await handler(() => text(body as IncomingMessage))).send());
    await app.ready();
    return serve(app.server);
  },
  hono(options, handler) {
    const app = new Hono().use(forHono.idempotency(client, options));
    app.post("/", async (c) => new Response(null, { status: await handler(() => c.req.text()) }));
    return serve(getRequestListener(app.fetch, { overrideGlobalObjects: false }));
  },
  "web, through a pipe": withWeb(async ({ body }) => body?.pipeTo(new WritableStream())),
};

/** Node.js takes another path to the stream of a request for each of these. */
const READS: Record<string, (request: Request) => Promise<unknown>> = {
  "a stream of Node.js": ({ body }) => text(Readable.fromWeb(body as WebStream)),
  // The requests of this server imitate those of Node.js, whose constructor accepts only their clones.
  "a new request": (request) => new Request(request.clone()).text(),
  "a new response": ({ body }) => new Response(body).text(),
  "a clone": (request) => request.clone().text(),
  "the request after a clone": (request) => Promise.all([request.clone().body?.cancel(), request.text()]),
  async "a second reader"({ body }) {
    body?.getReader().releaseLock();
    return Array.fromAsync(body ?? []);
  },
};

const parse: Handler = (read) =>
  read().then(
    () => 201,
    () => 400,
  );

/** Sends half of a body, and waits until the handler runs. */
async function beginUpload(service: Service, handler: Handler, options: MiddlewareOptions<unknown> = {}) {
  const [key, executions, verdict] = [newKey(), [] as Execution[], Promise.withResolvers<string>()];
  const rules = { maxRequestBytes: 1024, leaseMs: HOUR_MS, repeatable: true, ...options.rules };
  const address = await service({ ...options, rules, onVerdict: (event) => verdict.resolve(event.verdict) }, (read) => {
    executions.push(currentExecution() as Execution);
    return handler(read);
  });
  const headers = { "idempotency-key": key, "content-type": "text/plain" };
  const upload = request(`http://${address}/`, { method: "POST", headers: { ...headers, "content-length": 2 * HALF } });
  upload.on("error", () => {}).write(BODY.slice(HALF));
  const execution = await eventually(() => executions[0]);
  return {
    upload,
    execution,
    verdict: verdict.promise,
    state: async () => (await client.lookup("default", key))?.state,
    /** Returns the status of the whole upload, and whether each attempt was flagged. */
    async retry() {
      const { status } = await fetch(`http://${address}/`, { method: "POST", headers, body: BODY });
      return [status, ...executions.map(({ possibleDuplicate }) => possibleDuplicate)];
    },
  };
}

/** Hangs up, and waits until the server has seen that: it closes its side then. */
async function hangUp({ socket }: ClientRequest): Promise<void> {
  socket?.end();
  await eventually(() => socket?.destroyed);
}

/** Waits until the lease has been extended by its length, or has ended. */
async function isExtended(execution: Execution): Promise<boolean> {
  const end = () => performance.now() + execution.remainingMs;
  const before = end();
  await eventually(() => execution.remainingMs === 0 || end() > before + LEASE_MS);
  return execution.remainingMs > 0;
}

describe("uploads", { concurrency: true }, () => {
  for (const [name, service] of Object.entries(SERVICES)) {
    test(`${name}: the response to a broken body is not stored, and the retry is flagged`, async () => {
      for (const rules of [{}, { onFailure: "release" }, { profile: "stripe" }] as const) {
        const { upload, verdict, retry } = await beginUpload(service, parse, { rules });
        upload.destroy();
        assert.deepEqual([await verdict, await retry()], ["released", [201, false, true]]);
      }
    });

    test(`${name}: a body may break before it is read, and a success is not stored either`, async () => {
      const gate = Promise.withResolvers<void>();
      const { upload, verdict } = await beginUpload(service, async (read) => {
        await gate.promise;
        await parse(read);
        return 200;
      });
      await hangUp(upload);
      gate.resolve();
      assert.equal(await verdict, "released");
    });

    test(`${name}: under hold the lease of a broken body runs out`, async () => {
      const { upload, verdict, state } = await beginUpload(service, parse, { rules: { repeatable: false } });
      upload.destroy();
      assert.deepEqual([await verdict, await state()], ["unknown", "held"]);
    });

    test(`${name}: a response is stored if the body was not read, is too large, or the handler says so`, async () => {
      const choosing: Handler = (read) => parse(read).finally(() => currentExecution()?.setDisposition("stored"));
      for (const handler of [async () => 422, (read) => parse(read).then(() => 413), choosing] satisfies Handler[]) {
        const gate = Promise.withResolvers<void>();
        const { upload, verdict } = await beginUpload(service, (read) => handler(read).finally(() => gate.promise));
        await hangUp(upload);
        gate.resolve();
        assert.equal(await verdict, "executed");
      }
    });

    // Otherwise its retry would run, and the rest of the first body would then have a second effect without a flag.
    test(`${name}: a paused body keeps its lease`, async () => {
      const options = { requestLimitMs: 1000, rules: { leaseMs: LEASE_MS } };
      const { upload, execution, verdict } = await beginUpload(service, parse, options);
      assert.ok(await isExtended(execution));
      upload.end(BODY.slice(HALF));
      assert.equal(await verdict, "executed");
    });
  }

  test("the timeout of a connection ends a stalled body, and the retry is flagged", async () => {
    const sockets: Socket[] = [];
    const service: Service = (options, handler) => {
      const app = express5().use(forExpress.idempotency(client, options), async (req, res) => {
        sockets.push(req.socket);
        res.status(await handler(() => text(req))).end();
      });
      return serve(app);
    };
    const { verdict, retry } = await beginUpload(service, parse);
    // As `server.timeout` does, but only for this connection.
    sockets[0]?.setTimeout(100);
    assert.deepEqual([await verdict, await retry()], ["released", [201, false, true]]);
  });

  test("the errors of the frameworks' own parsers are not stored", async () => {
    const viaExpress: Service = (options, handler) => {
      const app = express5().set("env", "test").use(forExpress.idempotency(client, options));
      app.use((_req, _res, next) => void handler(async () => next()), express5.text());
      return serve(app.use((_req, res) => void res.status(201).end()));
    };
    const viaFastify: Service = async (options, handler) => {
      const app = Fastify().register(forFastify.idempotency(client, options));
      await app.after();
      app.addHook("preParsing", (_request, _reply, payload, done) => void handler(async () => done(null, payload)));
      await app.post("/", (_request, reply) => reply.code(201).send()).ready();
      return serve(app.server);
    };
    for (const service of [viaExpress, viaFastify]) {
      const { upload, verdict, retry } = await beginUpload(service, parse);
      upload.destroy();
      assert.deepEqual([await verdict, await retry()], ["released", [201, false, true]]);
    }
  });

  test("after a timeout, the late response to a broken body is not stored", async () => {
    const timeout = Promise.withResolvers<void>();
    const service: Service = (options, handler) => {
      const app = express5().use(forExpress.idempotency(client, options));
      app.post("/", async (req, res) => {
        void timeout.promise.then(() => res.status(503).end());
        // After the response Node.js no longer aborts a request, so the handler has to watch its connection.
        req.socket.once("close", () => req.destroy());
        const status = await handler(() => text(req));
        res.status(status).end();
      });
      return serve(app);
    };
    const { upload, state } = await beginUpload(service, parse);
    timeout.resolve();
    await once(upload, "response");
    upload.destroy();
    await eventually(async () => (await state()) !== "held");
    assert.equal(await state(), "lapsed");
  });

  test("a redirect of Next.js after a broken body is not stored", async () => {
    const redirect = { digest: "NEXT_REDIRECT;replace;/sorry;307;" };
    const service = withWeb((request) => request.text());
    const { upload, verdict } = await beginUpload(service, (read) => parse(read).then(() => Promise.reject(redirect)));
    upload.destroy();
    assert.equal(await verdict, "released");
  });

  for (const [name, read] of Object.entries(READS)) {
    test(`a broken body is noticed through ${name}`, async () => {
      const { upload, verdict, retry } = await beginUpload(withWeb(read), parse);
      upload.destroy();
      assert.deepEqual([await verdict, await retry()], ["released", [201, false, true]]);
    });
  }

  test("a long body can be read only once, also through a proxy like that of Next.js", async () => {
    const protect = forWeb.idempotency(client, { rules: { maxRequestBytes: 1024 } });
    const echo = protect(async (request) => {
      const reader = request.body?.getReader();
      await assert.rejects(request.text(), TypeError);
      assert.throws(() => request.clone(), TypeError);
      reader?.releaseLock();
      const texts = [await request.clone().text(), await request.text()];
      await assert.rejects(request.text(), TypeError);
      return Response.json([request.bodyUsed, ...texts]);
    });
    const get = (target: Request, name: string | symbol) => {
      const value = Reflect.get(target, name, target);
      return typeof value === "function" ? value.bind(target) : value;
    };
    for (const wrap of [(request: Request) => request, (request: Request) => new Proxy(request, { get })]) {
      const init = { method: "POST", headers: { "idempotency-key": newKey() }, body: BODY };
      assert.deepEqual(await (await echo(wrap(new Request("http://shop.test/", init)))).json(), [true, BODY, BODY]);
    }
  });

  test("a long body of bytes can still be read into the handler's buffer", async () => {
    const protect = forWeb.idempotency(client, { rules: { maxRequestBytes: 1024 } });
    const count = protect(async ({ body }) => {
      const reader = body?.getReader({ mode: "byob" }) ?? assert.fail();
      for (let bytes = 0; ;) {
        const { done, value } = await reader.read(new Uint8Array(1000));
        if (done) return Response.json(bytes);
        bytes += value.length;
      }
    });
    const init = { method: "POST", headers: { "idempotency-key": newKey() }, body: BODY };
    assert.equal(await (await count(new Request("http://shop.test/", init))).json(), BODY.length);
  });

  test("HTTP/2 ends a broken body like a whole one, and its response is not stored", async () => {
    const [reading, verdict] = [Promise.withResolvers<void>(), Promise.withResolvers<string>()];
    const protect = forFastify.idempotency(client, {
      rules: { maxRequestBytes: 1024, repeatable: true },
      onVerdict: (event) => verdict.resolve(event.verdict),
    });
    const app = Fastify({ http2: true }).register(protect);
    await app.after();
    app.addHook("preParsing", async () => reading.resolve()).post("/", async () => "imported");
    await app.listen({ host: "127.0.0.1", port: 0 });
    atEnd(() => app.close());
    const session = connect(`http://127.0.0.1:${(app.server.address() as AddressInfo).port}`);
    const upload = session.request({ ":method": "POST", "idempotency-key": newKey(), "content-type": "text/plain" });
    upload.on("error", () => {}).write(BODY);
    await reading.promise;
    session.destroy();
    assert.equal(await verdict.promise, "released");
  });
});
