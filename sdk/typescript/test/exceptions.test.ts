// An exception is stored as a failure. Where a retry may run, it keeps the lease, because its work may still go on.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Hono } from "hono";
import { timeout } from "hono/timeout";
import * as hono from "../src/adapters/hono.js";
import * as web from "../src/adapters/web.js";
import { Client, currentExecution, type Execution, NotNow, newKey } from "../src/index.js";
import { SERVICES } from "./services.js";
import { type Json, startStore } from "./support.js";

const client = new Client({ nodes: [(await startStore()).address], log() {} });
const options = { reportTraffic: false, rules: { leaseMs: 600_000, repeatable: true } };
const request = () => new Request("http://shop.test/", { method: "POST", headers: { "idempotency-key": newKey() } });

test("no retry runs beside a charge that has outlived its handler", async () => {
  let charges = 0;
  const charge = () => new Promise(() => charges++);
  const mail = () => Promise.reject(new Error("no mail was sent"));
  const app = new Hono()
    .use(hono.idempotency(client, { ...options, rules: { ...options.rules, waitMs: 300 } }))
    .post("/", async (context) => context.json(await Promise.all([charge(), mail()])))
    .onError((_error, context) => context.text("sorry", 500));
  const payment = request();
  const statuses = [(await app.fetch(payment.clone())).status, (await app.fetch(payment)).status];
  assert.deepEqual([statuses, charges], [[500, 409], 1]);
});

test("what a handler throws is recorded before it is thrown on unchanged", async () => {
  const cases: [error: unknown, retry: string][] = [
    [new Error("it fails"), "500 replayed unknown"],
    [await fetch("data:,of another service"), "500 replayed unknown"],
    [new Response("slow", { status: 504 }), "504 replayed unknown"],
    [Response.redirect("http://shop.test/thanks", 303), "303 replayed null"],
    [new Response("later", { status: 429, headers: { "retry-after": "1" } }), "200 executed null"],
    [Object.assign(new Error(), { digest: "NEXT_NOT_FOUND" }), "404 replayed null"],
  ];
  for (const [error, expected] of cases) {
    let runs = 0;
    const protect = web.idempotency(client, { reportTraffic: false, rules: { waitMs: 0 } });
    const [handler, payment] = [protect(() => (runs++ ? new Response() : Promise.reject(error))), request()];
    await assert.rejects(handler(payment.clone()), (thrown) => thrown === error);
    assert.ok(!(error instanceof Response && error.bodyUsed));
    const { status, headers } = await handler(payment);
    assert.equal(`${status} ${headers.get("idempotency-status")} ${headers.get("idempotency-outcome")}`, expected);
  }
});

test("no failure is stored for a cancelled handler, or in place of a receipt", async () => {
  const hangUp = new AbortController();
  const cancelled = ({ signal }: Request) => {
    hangUp.abort();
    throw signal.reason;
  };
  const afterReceipt = () => {
    Object.assign(currentExecution() ?? {}, { hasReceipt: true });
    throw new Error("no mail was sent");
  };
  for (const [handler, init] of [
    [cancelled, { signal: hangUp.signal }],
    [afterReceipt, {}],
  ] as const) {
    const payment = new Request(request(), init);
    await assert.rejects(web.idempotency(client, { reportTraffic: false })(handler)(payment));
    assert.equal((await client.lookup("default", payment.headers.get("idempotency-key") ?? ""))?.state, "held");
  }
});

test("Hono's timeout behind the middleware keeps the lease", async () => {
  let execution: Execution | undefined;
  const app = new Hono().use(hono.idempotency(client, options), timeout(1)).post("/", () => {
    execution = currentExecution();
    return new Promise<Response>(() => {});
  });
  assert.equal((await app.fetch(request())).status, 504);
  assert.ok(execution && execution.remainingMs > 1000);
});

test("a failure or a 429 whose response is not stored keeps its advice", async () => {
  const protect = web.idempotency(client, { reportTraffic: false, rules: { maxResponseBytes: 1 } });
  for (const status of [201, 429, 500]) {
    const [handler, payment] = [protect(() => new Response("long", { status })), request()];
    await (await handler(payment.clone())).text();
    const retry = await handler(payment);
    assert.match(await retry.text(), /replay-unavailable/);
    const advice = [retry.headers.has("idempotency-hint"), retry.headers.has("idempotency-outcome")];
    assert.deepEqual(advice, [status === 429, status === 500]);
  }
});

function throwing(error: Error, disposition?: "stored" | "released" | "lapses") {
  return (): never => {
    if (disposition) currentExecution()?.setDisposition(disposition);
    throw error;
  };
}

for (const [name, service] of Object.entries(SERVICES)) {
  test(`${name}: a handler that did nothing runs again`, async () => {
    for (const webhook of [undefined, { receiver: "shop", header: "idempotency-key" }]) {
      const steps = [throwing(new NotNow(6500)), throwing(new Error("it fails"), "released"), () => 201];
      const flags: unknown[] = [];
      const handler = () => steps[flags.push(currentExecution()?.possibleDuplicate) - 1]?.() ?? 0;
      const host = await service(client, handler, { webhook, reportTraffic: false, rules: { waitMs: 0 } });
      const init = { method: "POST", headers: { "idempotency-key": newKey() } };
      const { status, headers } = await fetch(`http://${host}`, init);
      assert.deepEqual([status, headers.get("retry-after"), headers.get("idempotency-status")], [503, "7", "released"]);
      for (const expected of [500, 201]) assert.equal((await fetch(`http://${host}`, init)).status, expected);
      assert.deepEqual(flags, [false, false, false]);
    }
  });

  test(`${name}: no other exception releases the key`, async () => {
    const cases: [handler: () => Promise<never>, state: string][] = [
      [() => client.run(newKey(), 1, throwing(new NotNow())) as Promise<never>, "held"],
      [throwing(new NotNow(), "lapses"), "held"],
      [throwing(new Error("it fails"), "stored"), "completed"],
      [throwing(new TypeError()), "held"],
      [() => client.run(newKey(), 1, throwing(new RangeError())) as Promise<never>, "held"],
      [throwing(new RangeError(), "lapses"), "held"],
      [throwing(new RangeError(), "stored"), "completed"],
    ];
    for (const [handler, state] of cases) {
      const rules = { onFailure: "lapse" } as const;
      const host = await service(client, handler, { reportTraffic: false, rules, releaseFor: [RangeError] });
      const key = newKey();
      const { status } = await fetch(`http://${host}`, { method: "POST", headers: { "idempotency-key": key } });
      assert.deepEqual([status, (await client.lookup("default", key))?.state], [500, state]);
    }
  });

  test(`${name}: an error of releaseFor lets the retry run`, async () => {
    // A pool may reject several requests with one object.
    const refused = new RangeError("refused");
    for (const options of [
      { releaseFor: [RangeError] },
      { releaseFor: (error: Error) => error === refused, webhook: { receiver: "shop", header: "idempotency-key" } },
    ]) {
      const flags: unknown[] = [];
      const handler = () => (flags.push(currentExecution()?.possibleDuplicate) < 3 ? throwing(refused)() : 201);
      const host = await service(client, handler, { ...options, reportTraffic: false, rules: { waitMs: 0 } });
      const init = { method: "POST", headers: { "idempotency-key": newKey() } };
      for (const expected of [500, 500, 201]) {
        const { status, headers } = await fetch(`http://${host}`, init);
        assert.deepEqual([status, headers.get("idempotency-outcome")], [expected, null]);
      }
      assert.deepEqual(flags, [false, false, false]);
    }
  });

  test(`${name}: a wrong option stops the start`, async () => {
    const wrong: Json[] = [
      { tenant: "" },
      { endpoint: 7 },
      { endpoint: async () => "pay" },
      { rules: "strict" },
      { rules: async () => ({}) },
      { onVerdict: "log" },
      { releaseFor: RangeError },
      { releaseFor: ["ECONNREFUSED"] },
      { releaseFor: async () => true },
      { webhook: { sender: "stripe", secrets: ["a"] } },
    ];
    for (const options of wrong) await assert.rejects(async () => service(client, () => 200, options), TypeError);
  });
}
