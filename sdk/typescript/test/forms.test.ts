// Pages with forms and cookies: a double click in Chromium, and cookies beside those of earlier middleware.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { writeFileSync } from "node:fs";
import { request } from "node:http";
import { join } from "node:path";
import { test } from "node:test";
import { getRequestListener } from "@hono/node-server";
import express, { type Express, type RequestHandler } from "express";
import Fastify from "fastify";
import { Hono } from "hono";
import { chromium } from "playwright-core";
import * as forExpress from "../src/adapters/express.js";
import * as forFastify from "../src/adapters/fastify.js";
import * as forHono from "../src/adapters/hono.js";
import { Client } from "../src/index.js";
import { chromiumOptions } from "./chromium.js";
import { atEnd, eventually, serve, start, startStore, storeBinary, temporaryFolder } from "./support.js";

const store = await startStore();
const client = new Client({ nodes: [store.address], log() {} });
const options = { key: { field: "idempotency_key" }, rules: { headers: ["location", "set-cookie"] } };
const browser = await chromium.launch(chromiumOptions());
atEnd(() => browser.close());

const PROTECTIONS = {
  middleware: (app: Express) => serve(express().use(forExpress.idempotency(client, options), app)),
  async gateway(app: Express) {
    const file = join(temporaryFolder(), "gateway.toml");
    const settings = `listen = "127.0.0.1:0"
      admin_listen = "127.0.0.1:0"
      nodes = ["${store.address}"]
      [[route]]
      path = "/{*rest}"
      upstream = ["http://${await serve(app)}"]
      key = { field = "idempotency_key" }
      headers = ["location", "set-cookie"]`;
    writeFileSync(file, settings);
    return (await start(storeBinary(), ["gateway", "--config", file], /serves .* on (127\.0\.0\.1:\d+)/)).match[1];
  },
};

for (const [name, protect] of Object.entries(PROTECTIONS)) {
  for (const enctype of ["application/x-www-form-urlencoded", "multipart/form-data"]) {
    test(`${name}: a double click on a form of ${enctype} makes one entry, and shows the usual page`, async () => {
      let [posts, entries] = [0, 0];
      const app = express();
      app.get("/new", (_req, res) => {
        res.send(`<form method="post" action="/entries" enctype="${enctype}">
          <input type="hidden" name="idempotency_key" value="${randomUUID()}"><input name="text" value="Grüße">
          <button style="position: fixed; inset: 0; width: 100%">Sign</button></form>`);
      });
      app.post("/entries", async (req, res) => {
        req.resume();
        const entry = ++entries;
        // The second click makes the browser abandon this response.
        await eventually(() => posts === 2);
        res.cookie("author", entry).redirect(303, `/entries/${entry}`);
      });
      app.get("/entries/:id", (req, res) => void res.send(`Entry ${req.params.id} of ${req.headers.cookie}`));
      const service = await protect(app);
      const front = await serve((req, res) => {
        if (req.method === "POST") posts++;
        const passed = request(`http://${service}${req.url}`, { method: req.method, headers: req.headers }, (answer) =>
          answer.pipe(res.writeHead(answer.statusCode ?? 0, answer.headers)),
        );
        res.on("close", () => passed.destroy());
        req.pipe(passed.on("error", () => res.destroy()));
      });
      const page = await browser.newPage();
      await page.goto(`http://${front}/new`);
      await page.mouse.click(50, 10);
      await eventually(() => entries === 1);
      await page.mouse.click(50, 10);
      await eventually(() => page.url().includes("/entries"));
      await page.waitForLoadState();
      assert.deepEqual([await page.textContent("body"), posts, entries], ["Entry 1 of author=1", 2, 1]);
    });
  }
}

const SERVICES: Record<string, (earlier: () => string[]) => Promise<string>> = {
  express(earlier) {
    const app = express().use((_req, res, next) => res.append("set-cookie", earlier()) && next());
    app.use(forExpress.idempotency(client, options));
    return serve(app.use((_req, res) => void res.append("set-cookie", "own=1").end()));
  },
  async fastify(earlier) {
    const app = Fastify().addHook("onRequest", async (_request, reply) => void reply.header("set-cookie", earlier()));
    app.register(forFastify.idempotency(client, options));
    await app.post("/", (_request, reply) => reply.header("set-cookie", "own=1").send()).ready();
    return serve(app.server);
  },
  hono(earlier) {
    const app = new Hono().use((c, next) => {
      for (const cookie of earlier()) c.header("set-cookie", cookie, { append: true });
      return next();
    });
    app.use(forHono.idempotency(client, options)).post("/", (c) => {
      c.header("set-cookie", "own=1", { append: true });
      return c.text("");
    });
    return serve(getRequestListener(app.fetch));
  },
};

for (const [name, service] of Object.entries(SERVICES)) {
  test(`${name}: a replay has the new cookies of earlier middleware, and the stored ones`, async () => {
    let status = "";
    const address = await service(() => [`a=${status}`, "b=1"]);
    for (status of ["executed", "replayed"]) {
      const { headers } = await fetch(`http://${address}/`, { method: "POST", headers: { "idempotency-key": name } });
      assert.equal(headers.get("idempotency-status"), status);
      assert.deepEqual(headers.getSetCookie(), [`a=${status}`, "b=1", "own=1"]);
    }
  });
}

for (const extended of [false, true]) {
  test(`behind a parser, extended ${extended}: the key is the first value of a repeated field`, async () => {
    const app = express().use(express.urlencoded({ extended }), forExpress.idempotency(client, options));
    const address = await serve(app.use((_req, res) => void res.end()));
    const key = randomUUID();
    const post = (second: string) => {
      const body = new URLSearchParams(`idempotency_key=${key}&idempotency_key=${second}`);
      return fetch(`http://${address}/`, { method: "POST", body });
    };
    for (const status of ["executed", "replayed"])
      assert.equal((await post("second")).headers.get("idempotency-status"), status);
    assert.equal((await post("other")).status, 409);
  });
}

/** Sets its cookie when the head is written, as express-session does. */
const session: RequestHandler = (_req, res, next) => {
  const writeHead = res.writeHead.bind(res);
  res.writeHead = (status: number) => {
    if (res.locals.user) res.cookie("session", res.locals.user);
    return writeHead(status);
  };
  next();
};

for (const isOuter of [true, false]) {
  test(`the cookie of ${isOuter ? "an outer hook is warned of once" : "an inner hook is replayed"}`, async () => {
    const logs: string[] = [];
    const logging = new Client({ nodes: [store.address], log: (message) => void logs.push(message) });
    const protect = forExpress.idempotency(logging, options);
    const app = express().use(isOuter ? [session, protect] : [protect, session]);
    app.post("/", (req, res) => {
      res.locals.user = "1";
      res.status(Number(req.query.status)).end();
    });
    const address = await serve(app);
    const cookies = async (status: number, key: string) => {
      const init = { method: "POST", headers: { "idempotency-key": key } };
      return (await fetch(`http://${address}/?status=${status}`, init)).headers.getSetCookie();
    };
    const warnings = () => logs.filter((message) => message.includes("may lack a cookie")).length;
    await cookies(415, randomUUID());
    assert.equal(warnings(), 0, "a response that is not stored has no replay");
    for (const key of [randomUUID(), randomUUID()]) {
      assert.deepEqual(await cookies(200, key), ["session=1; Path=/"]);
      assert.deepEqual(await cookies(200, key), isOuter ? [] : ["session=1; Path=/"]);
    }
    assert.equal(warnings(), isOuter ? 1 : 0);
  });
}
