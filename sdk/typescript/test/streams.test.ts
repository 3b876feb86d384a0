// Bodies that are not buffered: a response that is recorded at its end, and a request that is compared to its end.

import assert from "node:assert/strict";
import { once } from "node:events";
import { request, type ServerResponse } from "node:http";
import type { Readable } from "node:stream";
import { test } from "node:test";
import { createGunzip, gzipSync } from "node:zlib";
import express, { type ErrorRequestHandler, type RequestHandler } from "express";
import Fastify from "fastify";
import * as forExpress from "../src/adapters/express.js";
import * as forFastify from "../src/adapters/fastify.js";
import { Client, newKey } from "../src/index.js";
import { resultOf, SERVICES } from "./services.js";
import { eventually, type Json, serve, startStore } from "./support.js";

const client = new Client({ nodes: [(await startStore()).address], log() {} });
const rules = { leaseMs: 600, maxRequestBytes: 1000 };
const endQuietly: ErrorRequestHandler = (_error, _req, res, _next) => void res.end();
const begin = (res: ServerResponse) => res.writeHead(200, { "content-type": "text/event-stream" }).write("data: 1\n\n");

/** Reads the first event of a stream, and then leaves if `leaves`. Returns the state in which the key ends. */
async function endOf(handler: (res: ServerResponse, wasRead: Promise<void>) => unknown, leaves: boolean) {
  const [key, wasRead] = [newKey(), Promise.withResolvers<void>()];
  const route: RequestHandler = (_req, res) => begin(res) && handler(res, wasRead.promise);
  const app = express().use(forExpress.idempotency(client, { rules })).post("/", route).use(endQuietly);
  const sent = request(`http://${await serve(app)}/`, { method: "POST", headers: { "idempotency-key": key } }).end();
  const [response] = await once(sent, "response");
  await once(
    response.on("error", () => {}),
    "data",
  );
  if (leaves) sent.destroy();
  wasRead.resolve();
  return eventually(async () => (await client.lookup("default", key))?.state.replace("held", ""));
}

test("a stream whose handler throws is held, also if an error handler ends it", async () => {
  assert.equal(await endOf((_res, wasRead) => wasRead.then(() => assert.fail("not booked")), false), "outcome_unknown");
  assert.equal(await endOf(async () => assert.fail("not booked"), false), "outcome_unknown");
});

test("a stream that stops with its caller is held, also if a listener ends it", async () => {
  assert.equal(await endOf(() => {}, true), "outcome_unknown");
  assert.equal(await endOf((res) => void res.once("close", () => res.end()), true), "outcome_unknown");
});

test("a handler that goes on without its caller completes the key", async () => {
  const book = async (res: ServerResponse) => {
    await once(res, "close");
    await client.lookup("default", "booking");
    await client.lookup("default", "receipt");
    res.end();
  };
  assert.equal(await endOf(book, true), "completed");
});

const long = (end: string) => Buffer.concat([Buffer.alloc(300_000, 0xff), Buffer.from(end)]);

async function resultsOf(address: string, bodies: (string | Buffer<ArrayBuffer>)[], headers = {}): Promise<string> {
  const [results, key] = [[] as string[], newKey()];
  for (const body of bodies)
    results.push(await resultOf(address, { body, headers: { ...headers, "idempotency-key": key } }));
  return results.join();
}
const COMPARED = "executed,replay-unavailable,key-reused";

test("a long request is compared to its end, in whatever way the application reads it", async () => {
  const texts = ["a", "a", "b"].map((end) => "x".repeat(200_000) + end);
  for (const service of Object.values(SERVICES))
    assert.equal(await resultsOf(await service(client, () => 200, { rules }), texts), COMPARED);
  const protect = () => forExpress.idempotency(client, { rules });
  const decoding = express().use(
    protect(),
    (req, res) =>
      void req
        .setEncoding("utf8")
        .on("end", () => res.end())
        .resume(),
  );
  const parsed = express().use(
    express.raw({ type: () => true, limit: "1mb" }),
    protect(),
    (_req, res) => void res.end(),
  );
  for (const app of [decoding, parsed])
    assert.equal(await resultsOf(await serve(app), ["a", "a", "b"].map(long)), COMPARED);

  const unzipping = Fastify().addHook("preParsing", async (_request, _reply, payload) => payload.pipe(createGunzip()));
  unzipping.addContentTypeParser("*", (_request, payload, done) => payload.on("end", done).resume());
  await unzipping
    .register(forFastify.idempotency(client, { rules }))
    .post("/", async () => "")
    .ready();
  const zipped = ["a", "a", "b"].map((end) => gzipSync(long(end)));
  assert.equal(await resultsOf(await serve(unzipping.server), zipped, { "content-type": "a/b" }), COMPARED);
});

test("all chunks are compared that have arrived before the middleware runs", async () => {
  let arriving: Readable | undefined;
  const waitForBody: RequestHandler = (req, _res, next) => {
    arriving = req;
    void eventually(() => req.complete).then(() => next());
  };
  const app = express().use(waitForBody, forExpress.idempotency(client), (_req, res) => void res.end());
  // Node.js joins chunks that arrive together.
  async function* chunks(end: string) {
    arriving = undefined;
    yield Buffer.from("pay ");
    await eventually(() => Boolean(arriving?.readableLength));
    yield Buffer.from(end);
  }
  const [address, headers, results] = [await serve(app), { "idempotency-key": newKey() }, [] as string[]];
  for (const end of ["a", "a", "b"])
    results.push(await resultOf(address, { headers, body: chunks(end), duplex: "half" } as Json));
  assert.deepEqual(results, ["executed", "replayed", "key-reused"]);
});
