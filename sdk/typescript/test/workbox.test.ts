// The offline queue of Workbox in Chromium: as it comes, and with the recipe of examples/workbox.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import express from "express";
import { chromium } from "playwright-core";
import { idempotency } from "../src/adapters/express.js";
import { Client } from "../src/index.js";
import { bundle, chromiumOptions } from "./chromium.js";
import { atEnd, eventually, PACKAGE, serve, startStore } from "./support.js";

const PLAIN = `
  import { Queue } from "workbox-background-sync";
  const queue = new Queue("orders");
  const send = (request) => fetch(request.clone()).catch(() => queue.pushRequest({ request }).then(() => Response.json({}, { status: 202 })));
  self.addEventListener("fetch", (event) => event.request.method === "POST" && event.respondWith(send(event.request)));`;
const RECIPE = readFileSync(join(PACKAGE, "examples/workbox/service-worker.js"), "utf8");
/** Chromium would send the first `sync` event at a time of its own, and the next one after five minutes. */
const CONTROLS = `
  import { QueueStore } from "workbox-background-sync";
  self.registration.sync.register = async () => {};
  self.addEventListener("activate", (event) => event.waitUntil(self.clients.claim()));
  self.syncAndCount = async () => {
    const tag = "workbox-background-sync:orders";
    await new Promise((waitUntil) => self.dispatchEvent(Object.assign(new Event("sync"), { tag, waitUntil }))).catch(() => {});
    return new QueueStore("orders").size();
  };`;

const client = new Client({ nodes: [(await startStore()).address] });
const browser = await chromium.launch(chromiumOptions());
atEnd(() => browser.close());

type Network = "down" | "503" | "loses the response" | "works";

/** Opens a page with this service worker, and orders while the network is down. */
async function orderOffline(source: string, headers: Record<string, string> = {}) {
  const script = await bundle(source + CONTROLS);
  let network: Network = "down";
  const charges: unknown[] = [];
  const app = express()
    .get("/", (_req, res) => void res.send("<!doctype html>"))
    .get("/worker.js", (_req, res) => void res.type("js").send(script))
    .post("/v1/charges", (req, res, next) => {
      if (network === "down") return void res.destroy();
      if (network === "503") return void res.status(503).end();
      if (network === "loses the response") Object.assign(res, { end: () => req.socket.destroy() });
      next();
    })
    .post("/v1/charges", idempotency(client, { rules: { stage: "required" } }), express.text(), (req, res) => {
      res.status(201).json(charges.push(req.body));
    });
  const page = await (await browser.newContext()).newPage();
  await page.goto(`http://${await serve(app)}/`);
  await page.evaluate(`new Promise((resolve) => {
    window.results = [];
    navigator.serviceWorker.onmessage = ({ data }) => results.push(data.status);
    navigator.serviceWorker.oncontrollerchange = () => resolve();
    navigator.serviceWorker.register("/worker.js");
  })`);
  const worker = await eventually(() => page.context().serviceWorkers()[0]);
  const init = { method: "POST", headers, body: "100" };
  assert.equal(await page.evaluate(async (init) => (await fetch("/v1/charges", init)).status, init), 202);
  /** Returns how many orders are queued afterwards. */
  const sync = (state: Network) => {
    network = state;
    return worker.evaluate("syncAndCount()");
  };
  return { sync, charges, worker, result: () => eventually(() => page.evaluate("results[0]")) };
}

test("Workbox drops an order that gets a 503", async () => {
  const { sync, charges } = await orderOffline(PLAIN, { "idempotency-key": "plain" });
  assert.deepEqual([await sync("down"), await sync("503"), await sync("works"), charges], [1, 0, 0, []]);
});

test("the recipe keeps it through a 503 and a lost response, and charges once", async () => {
  const { sync, charges, result } = await orderOffline(RECIPE);
  assert.deepEqual([await sync("down"), await sync("503"), charges], [1, 1, []]);
  assert.deepEqual([await sync("loses the response"), charges], [1, ["100"]]);
  assert.deepEqual([await sync("works"), charges, await result()], [0, ["100"], 201]);
});

test("the recipe does not send an order that is too old", async () => {
  const { sync, charges, worker, result } = await orderOffline(RECIPE);
  await worker.evaluate(`Date.now = () => ${Date.now() + 25 * 3_600_000}; 0`);
  assert.deepEqual([await sync("works"), charges, await result()], [0, [], "unconfirmed"]);
});
