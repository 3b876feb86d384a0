// Bodies that a framework or a platform has read before the middleware.

import assert from "node:assert/strict";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { buffer } from "node:stream/consumers";
import { describe, test } from "node:test";
import { gzipSync } from "node:zlib";
import express5, { type RequestHandler } from "express";
import Fastify from "fastify";
import { Hono, type HonoRequest } from "hono";
import * as forExpress from "../src/adapters/express.js";
import * as forFastify from "../src/adapters/fastify.js";
import * as forHono from "../src/adapters/hono.js";
import { Client, newKey } from "../src/index.js";
import { serve, startStore } from "./support.js";

const express4: typeof express5 = createRequire(import.meta.url)("express4");
const Hono4: typeof Hono = createRequire(import.meta.url)("hono4").Hono;
const client = new Client({ nodes: [(await startStore()).address], log() {} });
const JSON_TYPE = { "content-type": "application/json" };
const FORM_TYPE = { "content-type": "application/x-www-form-urlencoded" };
const COMPARED = ["executed", "replayed", "key-reused"];

type Send = (init: RequestInit) => Response | Promise<Response>;
const sendTo = (address: string) => (init: RequestInit) => fetch(`http://${address}/`, init);

/** Sends bodies with one key. Returns the `Idempotency-Status` of each response, or the code of its problem. */
async function resultsOf(send: Send, headers: object, ...bodies: BodyInit[]): Promise<string[]> {
  const [key, results] = [newKey(), [] as string[]];
  for (const body of bodies) {
    const response = await send({ method: "POST", headers: { ...headers, "idempotency-key": key }, body });
    const text = await response.text();
    results.push(response.headers.get("idempotency-status") ?? JSON.parse(text).code);
  }
  return results;
}

for (const [name, express] of Object.entries({ express4, express5 })) {
  describe(name, () => {
    const behind = async (...parsers: RequestHandler[]) => {
      const app = express().use(...parsers, forExpress.idempotency(client));
      return sendTo(await serve(createServer(app.use((_req, res) => void res.send("done")))));
    };

    test("requests are compared by what the parsers have made of them", async () => {
      const parsers = [express.json(), express.urlencoded({ extended: true }), express.text(), express.raw()];
      const send = await behind(...parsers);
      const cases: [object, ...BodyInit[]][] = [
        [JSON_TYPE, '{"a":1,"b":[2]}', '{ "b": [2], "a": 1 }', '{"a":1,"b":[3]}'],
        [JSON_TYPE, "{}", "{ }", "[]"],
        [JSON_TYPE, "", "", '{"a":1}'],
        [{ ...JSON_TYPE, "content-encoding": "gzip" }, gzipSync("[1]"), gzipSync("[1]", { level: 0 }), gzipSync("[2]")],
        [FORM_TYPE, "a[b]=1+2", "a[b]=1%202", "a[b]=1%2B2"],
        [{ "content-type": "text/plain" }, "one", "one", "two"],
        [{ "content-type": "application/octet-stream" }, Buffer.of(254), Buffer.of(254), Buffer.of(255)],
      ];
      for (const [headers, ...bodies] of cases) assert.deepEqual(await resultsOf(send, headers, ...bodies), COMPARED);
    });

    test("the bytes in rawBody count, not what later code has added to the body", async () => {
      const parser = express.json({ verify: (req, _res, rawBody) => Object.assign(req, { rawBody }) });
      const send = await behind(parser, (req, _res, next) => next(void Object.assign(req.body, { id: newKey() })));
      const [first, other] = ['{"n":9007199254740992}', '{"n":9007199254740993}'];
      assert.deepEqual(await resultsOf(send, JSON_TYPE, first, first, other), COMPARED);
    });

    test("a body of which a part is out of sight is refused", async () => {
      const keeping =
        (members: object): RequestHandler =>
        (req, _res, next) =>
          buffer(req).then(() => next(void Object.assign(req, members)));
      const cases: [object, ...RequestHandler[]][] = [
        [JSON_TYPE, express.text(), keeping({})],
        [FORM_TYPE, express.text(), keeping({})],
        [JSON_TYPE, express.json({ reviver: (name, value) => (name === "a" ? new Set([value]) : value) })],
        [{ "content-type": "multipart/form-data; boundary=b" }, keeping({ body: { title: "a" }, file: "elsewhere" })],
      ];
      for (const [headers, ...parsers] of cases)
        assert.deepEqual(await resultsOf(await behind(...parsers), headers, '{"a":1}'), ["body-consumed"]);
    });
  });
}

test("Fastify behind a platform that parses with Express", async () => {
  const app = Fastify().register(forFastify.idempotency(client));
  app.addContentTypeParser("application/json", (_request, payload, done) => done(null, Reflect.get(payload, "body")));
  await app.post("/", async (request) => request.body).ready();
  const platform = express5().use(express5.json(), (req, res) => app.routing(req, res));
  assert.deepEqual(
    await resultsOf(sendTo(await serve(createServer(platform))), JSON_TYPE, "[1]", "[1]", "[2]"),
    COMPARED,
  );
});

for (const [name, App] of Object.entries({ hono4: Hono4, hono5: Hono })) {
  test(`${name}: the copy that it keeps is compared`, async () => {
    const behind = (read: (request: HonoRequest) => Promise<unknown>): Send => {
      const app = new App().use((c, next) => read(c.req).then(next), forHono.idempotency(client));
      app.post("/", async (c) => c.text(await c.req.text()));
      return (init) => app.request("/", init);
    };
    for (const method of ["json", "text", "arrayBuffer", "blob", "parseBody"] as const) {
      const send = behind((request) => (request[method] as () => Promise<unknown>)());
      assert.deepEqual(await resultsOf(send, FORM_TYPE, "1", "1", "2"), COMPARED, method);
    }
    const [afterRaw, afterForm] = [behind((request) => request.raw.text()), behind((request) => request.formData())];
    assert.deepEqual(await resultsOf(afterRaw, FORM_TYPE, "a=1"), ["body-consumed"]);
    // Only Hono 5 keeps the bytes of a form.
    if (App === Hono4) assert.deepEqual(await resultsOf(afterForm, FORM_TYPE, "a=1"), ["body-consumed"]);
    else assert.deepEqual(await resultsOf(afterForm, FORM_TYPE, "a=1", "a=1", "a=2"), COMPARED);
  });
}
