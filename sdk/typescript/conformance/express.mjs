// The server under test for Express 4 and 5.

import { once } from "node:events";
import { buffer } from "node:stream/consumers";
import { pipeline } from "node:stream/promises";
import compression from "compression";
import { executionOf, idempotency, send } from "holdfast-client/express";
import { transact } from "holdfast-client/receipts";
import pg from "pg";
import { bareResult, bareStatus } from "./script.mjs";

export async function listen({ target, client, config, script }) {
  const { default: express } = await import(target === "express4" ? "express4" : "express");
  // Express 4 does not look at the promise of a handler.
  const handle = (handler) => (req, res, next) => handler(req, res).catch(next);
  const raw = express.raw({ type: () => true, limit: "1mb" });
  const respond = (req, res) =>
    res.status(bareStatus(req.get("conformance-status"))).json(bareResult(req.get("conformance-padding")));
  const bare = [raw, respond];
  const bareJob = handle(async (req, res) => {
    const work = async () => bareResult(req.get("conformance-padding"));
    const options = { tenant: config.tenant };
    const { status, value } = await client.run(req.get("idempotency-key"), req.body.toString(), work, options);
    res.status(201).set("idempotency-status", status).json(value);
  });
  const pool = new pg.Pool({ connectionString: config.database, idleTimeoutMillis: 0 });
  const transaction = handle(async (req, res) => {
    const response = await transact(pool, executionOf(req), async (db) => {
      await db.query("INSERT INTO orders (item) VALUES ($1)", ["book"]);
      return Response.json(bareResult(req.get("conformance-padding")), { status: 201 });
    });
    send(res, response);
  });
  const scripted = handle(async (req, res) => {
    const { status, headers, body } = await script.effect({
      name: req.get("conformance-case"),
      method: req.method,
      target: req.originalUrl,
      body: await buffer(req),
      execution: executionOf(req),
    });
    res.statusCode = status;
    for (const [name, value] of headers) res.appendHeader(name, value);
    if (Buffer.isBuffer(body)) return res.end(body);
    res.flushHeaders();
    await pipeline(body, res);
  });

  const app = express().disable("x-powered-by");
  app.get("/ready", (_req, res) => res.end());
  app.post("/bare", bare);
  app.post("/job/bare", raw, bareJob);
  app.post("/transaction", raw, transaction);
  app.post(
    "/recover",
    handle(async (req, res) => res.json(await script.recover(script.tenant(req.get("conformance-tenant"))))),
  );
  const middlewares = Object.entries(config.mounts).map(([name, mount]) => {
    const middleware = idempotency(
      client,
      script.options(mount, (req, header) => req.get(header)),
    );
    const router = express.Router();
    if (mount.compress === "outside") router.use(compression());
    if (mount.body_parser) router.use((req, _res, next) => buffer(req).then(() => next(), next));
    router.use(middleware);
    if (mount.compress === "inside") router.use(compression());
    router.post("/bare", bare);
    router.post("/transaction", raw, transaction);
    router.post(
      "/saga",
      express.json({ limit: "1mb" }),
      handle(async (req, res) => send(res, await script.order.run(executionOf(req), req.body))),
    );
    app.use(`/${name}`, router.use(scripted));
    return middleware;
  });

  const server = app.listen(config.port, "127.0.0.1");
  await once(server, "listening");
  return { server, middlewares };
}
