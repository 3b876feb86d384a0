// Pages in Chromium all have the same `User-Agent`. A policy tells their versions and their users apart.

import assert from "node:assert/strict";
import { test } from "node:test";
import express from "express";
import { chromium, type Page } from "playwright-core";
import { idempotency } from "../src/adapters/express.js";
import { Client, newKey } from "../src/index.js";
import { chromiumOptions } from "./chromium.js";
import { applyPolicy, atEnd, eventually, serve, startStore } from "./support.js";

const store = await startStore();
await applyPolicy(
  store.address,
  `[policy.orders]
  endpoints = ["POST /orders"]
  severity = "high"
  client_header = "x-app-version"

  [policy.charges]
  endpoints = ["POST /charges"]
  severity = "high"
  limits = { keys_per_second_per_scope = 1 }`,
);

const pageOf = (version: string) => `<!doctype html><script>
  async function post(path, key, body) {
    const headers = { "idempotency-key": key, "x-app-version": "${version}" };
    const response = await fetch(path, { method: "POST", headers, body });
    return response.status + " " + (response.headers.get("idempotency-status") ?? (await response.json()).code);
  }
</script>`;
const protect = idempotency(new Client({ nodes: [store.address] }), { scope: (req) => req.headers.cookie });
const address = await serve(
  express()
    .get(
      "/:user/:version",
      ({ params }, res) => void res.cookie("user", params.user).send(pageOf(`shop/${params.version}`)),
    )
    .post(["/orders", "/charges"], protect, (_req, res) => void res.status(201).end()),
);
const browser = await chromium.launch(chromiumOptions());
atEnd(() => browser.close());

async function open(user: string, version: string): Promise<Page> {
  const page = await browser.newPage();
  await page.goto(`http://${address}/${user}/${version}`);
  return page;
}

const post = (page: Page, ...args: [path: string, key: string, body: string]) =>
  page.evaluate<string>(`post(...${JSON.stringify(args)})`);
const [ann, bob] = [await open("ann", "1.0"), await open("bob", "2.0")];

/** The value of each client version in the series of a metric that have this label. */
async function seriesOf(metric: string, label = ""): Promise<Record<string, number>> {
  const lines = (await (await fetch(`http://${store.address}/metrics`)).text()).split("\n");
  const own = lines.filter(
    (line) => line.startsWith(`${metric}{`) && line.includes("POST /orders") && line.includes(label),
  );
  return Object.fromEntries(
    own.map((line) => [/client_version="(.*?)"/.exec(line)?.[1], Number(line.split(" ").at(-1))]),
  );
}

test("two versions of a page have two series of replays, mismatches, prevented duplicates and retried keys", async () => {
  for (const page of [ann, bob, bob]) {
    const key = newKey();
    const results = [];
    for (const body of ["100", "100", "200"]) results.push(await post(page, "/orders", key, body));
    assert.deepEqual(results, ["201 executed", "201 replayed", "409 key-reused"]);
  }
  const metrics = await Promise.all([
    seriesOf("holdfast_reserves_total", 'outcome="replay"'),
    seriesOf("holdfast_reserves_total", 'outcome="mismatch"'),
    seriesOf("holdfast_duplicates_prevented_total"),
    seriesOf("holdfast_retried_keys_total", 'result="replayed"'),
  ]);
  assert.deepEqual(metrics, Array(4).fill({ "shop/1.0": 1, "shop/2.0": 2 }));
});

test("one user's storm is refused while another user pays", async () => {
  const results = new Set<string>();
  let isStorming = true;
  const storm = Array.from({ length: 4 }, async () => {
    while (isStorming) results.add(await post(ann, "/charges", newKey(), "100"));
  });
  try {
    await eventually(() => results.has("429 rate-limited"));
    assert.equal(await post(bob, "/charges", newKey(), "100"), "201 executed");
  } finally {
    isStorming = false;
    await Promise.all(storm);
  }
  assert.deepEqual([...results].sort(), ["201 executed", "429 rate-limited"]);
});
