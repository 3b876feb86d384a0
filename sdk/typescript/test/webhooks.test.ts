// Deliveries that the senders' own libraries have signed, through every middleware and the gateway.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { sign } from "@octokit/webhooks-methods";
import express from "express";
import { Webhook } from "standardwebhooks";
import Stripe from "stripe";
import { idempotency } from "../src/adapters/express.js";
import { Client, keyFromParts, newKey, scopedKey } from "../src/index.js";
import { type Handler, resultOf, SERVICES } from "./services.js";
import { eventually, type Json, serve, start, startStore, storeBinary, temporaryFolder } from "./support.js";

const store = await startStore();
const client = new Client({ nodes: [store.address], log() {} });
const SENDERS = ["stripe", "github", "standard"] as const;
type Sender = (typeof SENDERS)[number];
const secretOf = (bytes: number) => `whsec_${Buffer.alloc(bytes, bytes).toString("base64")}`;
/** The second one is longer than a block of SHA-256. */
const secrets = [secretOf(32), secretOf(70)] as const;

async function delivery(sender: Sender, id: string, { secret = secrets[0], ageS = 0, note = "Zoë" } = {}) {
  const body = JSON.stringify({ id, note }, null, 2);
  const timestamp = Math.floor(Date.now() / 1000) - ageS;
  const headers = {
    stripe: { "stripe-signature": Stripe.webhooks.generateTestHeaderString({ payload: body, secret, timestamp }) },
    github: { "x-github-delivery": id, "x-hub-signature-256": await sign(secret, body) },
    standard: {
      "webhook-id": id,
      "webhook-timestamp": `${timestamp}`,
      "webhook-signature": new Webhook(secret).sign(id, new Date(timestamp * 1000), body),
    },
  };
  return { body, headers: headers[sender] };
}

async function gateway(sender: Sender, handler: Handler): Promise<string> {
  const upstream = await serve(async (req, res) => res.writeHead(await handler(await text(req))).end());
  const folder = temporaryFolder();
  const route = (path: string) => `
    [[route]]
    path = "${path}"
    endpoint = "POST ${path}"
    upstream = ["http://${upstream}"]
    wait = "0ms"
    repeatable = true
    webhook = { sender = "${sender}", secret_file = "${folder}/secrets" }`;
  const settings = `
    listen = "127.0.0.1:0"
    admin_listen = "127.0.0.1:0"
    nodes = ["${store.address}"]
    tenant = "default"
    ${route("/hook")}
    ${route("/other")}`;
  writeFileSync(join(folder, "secrets"), `${secrets.join("\n")}\n`, { mode: 0o600 });
  writeFileSync(join(folder, "gateway.toml"), settings);
  const { match } = await start(storeBinary(), ["gateway", "--config", "gateway.toml"], /serves .* on (\S+)\n/, folder);
  return match[1] as string;
}

const nameOf = (request: Json) => `POST /${(request.url ?? request.req.url).split("/").at(-1)}`;
const receivers: Record<string, typeof gateway> = { gateway };
for (const [name, service] of Object.entries(SERVICES))
  receivers[name] = (sender, handler) =>
    service(client, handler, {
      endpoint: nameOf,
      webhook: { sender, secrets },
      rules: { waitMs: 0, repeatable: true },
    });

for (const [name, receiver] of Object.entries(receivers)) {
  for (const sender of SENDERS) {
    test(`${name}: each event of ${sender} runs once`, async () => {
      const [id, bodies] = [newKey(), [] as string[]];
      const genuine = await delivery(sender, id);
      let concurrent: string | undefined;
      const address = await receiver(sender, async (body) => {
        if (bodies.push(body) === 1) concurrent = await send(genuine);
        return body.includes("refuse") ? 422 : 200;
      });
      const send = (init: RequestInit, path = "/hook"): Promise<string> => resultOf(address + path, init);

      const forgeries = [
        await delivery(sender, id, { secret: secretOf(24) }),
        { ...genuine, body: `${genuine.body} ` },
        { body: genuine.body },
        { body: genuine.body, method: "PUT" },
      ];
      if (sender !== "github") for (const ageS of [301, -900]) forgeries.push(await delivery(sender, id, { ageS }));
      for (const forged of forgeries) assert.equal(await send(forged), "signature-invalid");
      assert.equal(await send(await delivery(sender, "")), "key-missing");
      assert.deepEqual([await send(genuine), concurrent], ["executed", "in-progress"]);
      assert.equal(await send(await delivery(sender, id, { secret: secrets[1], note: "changed" })), "replayed");
      for (const forged of forgeries) assert.equal(await send(forged), "signature-invalid");
      assert.deepEqual(bodies, [genuine.body]);

      const record = await client.lookup("default", scopedKey("POST /hook", keyFromParts(sender, id)));
      assert.equal(Math.round((Number(record?.expiresAt) - Date.now()) / 86_400_000), 31);
      assert.equal(await send(await delivery(sender, id, { note: "refuse" }), "/other"), "released");
      const refused = scopedKey("POST /other", keyFromParts(sender, id));
      await eventually(async () => (await client.lookup("default", refused))?.state === "lapsed");
      const racing = await Promise.all([send(genuine, "/other"), send(genuine, "/other")]);
      assert.match(racing.sort().join(), /^executed,(in-progress|replayed)$/);
      assert.equal(bodies.length, 3);
    });
  }
}

const webhook = { sender: "github", secrets } as const;
const endpoint = "github";

for (const [name, service] of Object.entries(SERVICES)) {
  test(`${name}: signatures count at every stage, and only over a whole body`, async () => {
    for (const stage of ["off", "observe"] as const) {
      const genuine = await delivery("github", newKey());
      const rules = { stage, maxRequestBytes: Buffer.byteLength(genuine.body) };
      const address = await service(client, (body) => (body === genuine.body ? 200 : 500), {
        endpoint,
        webhook,
        rules,
      });
      assert.equal(await resultOf(address, genuine), "passed");
      for (const body of ["{}", `${genuine.body} `])
        assert.equal(await resultOf(address, { ...genuine, body }), "signature-invalid");
    }
  });

  test(`${name}: a scope behind earlier middleware is never ignored`, async () => {
    let runs = 0;
    const address = await service(client, () => ++runs && 200, {}, { scope: () => "user-7" });
    await resultOf(address, { body: "{}", headers: { "idempotency-key": newKey() } }).catch(() => "failed");
    assert.equal(runs, 0);
    assert.equal(await resultOf(address, { body: "{}" }), "passed");
  });

  test(`${name}: a key for earlier middleware does not lead past that of a webhook`, async () => {
    let runs = 0;
    const address = await service(client, () => ++runs && 200, {}, { endpoint, webhook });
    const { body, headers } = await delivery("github", newKey());
    const send = (body: string) => resultOf(address, { body, headers: { ...headers, "idempotency-key": newKey() } });
    assert.deepEqual([await send("{}"), runs], ["signature-invalid", 0]);
    assert.deepEqual([await send(body), await send(body)], ["executed", "executed"]);
    assert.deepEqual([await resultOf(address, { body, headers }), runs], ["replayed", 1]);
  });
}

test("behind a parser, the bytes are needed", async () => {
  const keeping = express.json({ verify: (req, _res, rawBody) => Object.assign(req, { rawBody }) });
  const results = [];
  for (const parser of [express.json(), keeping, express.raw({ type: "*/*" })]) {
    const address = await serve(
      express().use(parser, idempotency(client, { endpoint, webhook }), (_req, res) => res.end()),
    );
    const { body, headers } = await delivery("github", newKey(), { note: "" });
    results.push(await resultOf(address, { body, headers: { ...headers, "content-type": "application/json" } }));
  }
  assert.deepEqual(results, ["body-consumed", "executed", "executed"]);
});

test("options under which anybody could sign are refused", () => {
  const changes: Json[] = [
    ...[[], [""], [undefined], "text"].map((secrets) => ({ secrets })),
    ...["whsec_", "whsec_A", "whsec_????"].map((secret) => ({ sender: "standard", secrets: [secret] })),
    { sender: "other" },
  ];
  for (const change of changes)
    assert.throws(() => idempotency(client, { endpoint, webhook: { ...webhook, ...change } }), /webhook/);
  assert.throws(() => idempotency(client, { webhook, key: { header: "x-id" } }), /omit key/);
});

test("a signed webhook without a name does not start", () => {
  assert.throws(() => idempotency(client, { webhook }), /needs an endpoint.*keeps its present name/);
});
