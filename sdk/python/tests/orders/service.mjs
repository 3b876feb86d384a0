// `service.py` in JavaScript. The last argument is the folder of the npm package.

import { writeSync } from "node:fs";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";

const [store, connectionString, tenant, folder] = process.argv.slice(2);
const require = createRequire(`${folder}/`);
const pg = require("pg");
const { Client, currentExecution } = require("holdfast-client");
const { ReceiptWorker, transact, transactJson } = require("holdfast-client/receipts");
const { idempotency } = require("holdfast-client/web");

const ORDER = `WITH sold AS (UPDATE stock SET sold = sold + 1 WHERE tenant = $1)
  INSERT INTO orders (tenant, key, item) VALUES ($1, $2, $3) RETURNING id`;
const client = new Client({ nodes: [store] });
const say = (result) => writeSync(1, `${JSON.stringify(result)}\n`);
let command;

function point() {
  command.token = currentExecution()?.token;
  if (++command.points === command.stop_at) {
    say({ stopped: true, token: command.token });
    process.kill(process.pid, "SIGSTOP");
  }
  if (command.points === command.fail_at) throw new Error("the reply was lost");
}

class Connection extends pg.Client {
  async query(...args) {
    point();
    const result = await super.query(...args);
    point();
    return result;
  }
}
const pool = new pg.Pool({ connectionString, Client: Connection }).on("error", console.error);

async function work(db) {
  const { rows } = await db.query(ORDER, [tenant, command.key, command.item]);
  if (command.sql) await db.query(command.sql);
  if (command.next_sql) await db.query(command.next_sql);
  return { order: rows[0].id };
}

async function handler() {
  const headers = { "content-type": "application/json", "set-cookie": "secret" };
  const padding = " ".repeat(command.padding ?? 0);
  const respond = async (db) => ({ status: 200, headers, body: JSON.stringify(await work(db)) + padding });
  try {
    if (command.again) await transact(pool, currentExecution(), respond, command).catch(() => {});
    const response = await transact(pool, currentExecution(), respond, command);
    return new Response(response.body, response);
  } catch (error) {
    return Response.json({ error: `${error}`, token: command.token }, { status: 400 });
  }
}

const rules = () => ({ leaseMs: command.lease * 1000, waitMs: 0 });
const app = idempotency(client, { tenant, endpoint: () => command.endpoint, rules, reportTraffic: false })(handler);

async function execute() {
  const { key, item, endpoint, endpoints = ["hold"], since = 0 } = command;
  if (command.do === "recover" || command.do === "prune") {
    const worker = new ReceiptWorker({ nodes: [store] }, "node", { tenant, endpoints, since: new Date(since * 1000) });
    try {
      if (command.do === "prune") return { removed: await worker.prune(pool, command.older_than * 1000) };
      return Object.fromEntries((await worker.recover(pool)).map(({ key, status }) => [key, status]));
    } finally {
      await worker.close();
    }
  }
  if (command.do === "http") {
    const headers = { "content-type": "application/json", "idempotency-key": key };
    return (await app(new Request("http://localhost/", { method: "POST", headers, body: JSON.stringify(item) }))).json();
  }
  const effect = (execution) => transactJson(pool, execution, work, command);
  return (await client.run(key, item, effect, { tenant, endpoint, ...rules() })).value;
}

say({});
for await (const line of createInterface({ input: process.stdin })) {
  command = { points: 0, ...JSON.parse(line) };
  say(await execute().catch((error) => ({ error: `${error}`, token: command.token })));
}
