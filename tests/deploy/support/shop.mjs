// The shop of test_checks.py: orders, a job that sends their mails, and a webhook of its bank.
//
// No table has a unique key, so whatever runs twice leaves two rows.

import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";
import express from "express";
import { Client } from "holdfast-client";
import { processor } from "holdfast-client/bullmq";
import { executionOf, idempotency, noteError } from "holdfast-client/express";
import pg from "pg";
import { Webhook } from "standardwebhooks";

const { PORT, STORE, DATABASE, REDIS_PORT, BANK, BANK_SECRET, CHECK_SECRET, PROTECTION } = process.env;
// Longer than the time between two orders, so that a kill finds an order before, within and after its effects.
const WORK_MS = 400;

const client = new Client({ nodes: [STORE] });
const db = new pg.Pool({ connectionString: DATABASE }).on("error", (error) => console.error(error.message));
const connection = { host: "127.0.0.1", port: Number(REDIS_PORT) };
const mails = new Queue("mails", { connection });
const app = express();

// Without this, the gateway's busy connections would keep a stopping server open.
app.use((_req, res, next) => {
  if (!server.listening) res.set("connection", "close");
  next();
});

app.post("/check", express.raw({ type: "*/*" }), async (req, res) => {
  const { key, endpoint } = new Webhook(CHECK_SECRET).verify(req.body, req.headers);
  const table = { "POST /orders": "orders", mail: "mails", "bank events": "payouts" }[endpoint];
  const { rows: [row] } = await db.query(`select * from ${table} where idempotency_key = $1`, [key]);
  if (!row) res.json({ verdict: "not_executed" });
  else if (table !== "orders") res.json({ verdict: "executed", response: { status: 200 } });
  else if (row.paid) res.json({ verdict: "executed", response: { status: 201, body: { id: row.id } } });
  else res.json({ verdict: "unknown" });
});

const hasMiddleware = PROTECTION === "middleware";
const webhook = { sender: "standard", secrets: [BANK_SECRET] };
const protectOrders = hasMiddleware ? [idempotency(client)] : [];
const protectEvents = hasMiddleware ? [idempotency(client, { endpoint: "bank events", webhook })] : [];
const keyOf = (req) => (hasMiddleware ? executionOf(req).key : JSON.parse(req.get("holdfast-key")));

app.post("/orders", protectOrders, express.json(), async (req, res) => {
  const { customer } = req.body;
  await sleep(WORK_MS);
  const insert = "insert into orders (idempotency_key, customer) values ($1, $2) returning id";
  const { rows: [{ id }] } = await db.query(insert, [keyOf(req), customer]);
  const charge = await fetch(BANK, { method: "POST", body: customer });
  if (!charge.ok) throw new Error(`the bank answers ${charge.status}`);
  await mails.add("mail", { customer });
  await db.query("update orders set paid = true where id = $1", [id]);
  await sleep(WORK_MS);
  res.status(201).json({ id });
});

app.post("/bank", protectEvents, express.json(), async (req, res) => {
  await db.query("insert into payouts values ($1, $2)", [keyOf(req), req.body.customer]);
  await sleep(WORK_MS);
  res.end();
});

app.use(noteError, (error, _req, res, _next) => res.status(500).json({ error: error.message }));

const sendMail = processor(client, { endpoint: "mail", key: (job) => job.data.customer }, async (job, execution) => {
  await sleep(WORK_MS);
  await db.query("insert into mails values ($1, $2)", [execution.key, job.data.customer]);
  await sleep(WORK_MS);
});
const worker = new Worker("mails", sendMail, { connection, concurrency: 32, maxStalledCount: 20 });

const server = app.listen(Number(PORT), "127.0.0.1", () => console.log("listening"));
process.once("SIGTERM", async () => {
  await Promise.all([new Promise((closed) => server.close(closed)), worker.close()]);
  await Promise.all([...protectOrders, ...protectEvents].map((protect) => protect.settle()));
  process.exit();
});
