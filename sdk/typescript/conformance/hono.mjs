// The server under test for Hono 5, on Node.js.

import { once } from "node:events";
import { serve } from "@hono/node-server";
import { executionOf, idempotency } from "holdfast-client/hono";
import { Hono } from "hono";
import { compress } from "hono/compress";
import { bareResult, bareStatus } from "./script.mjs";

export async function listen({ client, config, script }) {
  const bare = async (c) => {
    await c.req.arrayBuffer();
    return c.json(bareResult(c.req.header("conformance-padding")), bareStatus(c.req.header("conformance-status")));
  };
  const describe = async (c) => ({
    name: c.req.header("conformance-case"),
    method: c.req.method,
    target: c.env.incoming.url,
    body: Buffer.from(await c.req.arrayBuffer()),
  });
  const job = (kind) => async (c) => {
    const tenant = script.tenant(c.req.header("conformance-tenant"));
    const options = { tenant, repeatable: c.req.header("conformance-repeatable") === "true" };
    return c.json({ done: await script.job(kind, c.req.header("idempotency-key"), options, await describe(c)) });
  };
  const scripted = async (c) => {
    const { status, headers, body } = await script.effect({ ...(await describe(c)), execution: executionOf(c) });
    const content = Buffer.isBuffer(body) ? body : ReadableStream.from(body);
    return new Response([204, 205, 304].includes(status) ? null : content, { status, headers });
  };

  const app = new Hono();
  app.get("/ready", (c) => c.body(null));
  app.post("/bare", bare);
  for (const kind of ["run", "consume"]) app.post(`/${kind}/:policy`, job(kind));
  app.post("/recover", async (c) => c.json(await script.recover(script.tenant(c.req.header("conformance-tenant")))));
  const middlewares = Object.entries(config.mounts).map(([name, mount]) => {
    const middleware = idempotency(
      client,
      script.options(mount, (c, header) => c.req.header(header)),
    );
    const routes = new Hono();
    if (mount.compress === "outside") routes.use(compress());
    if (mount.body_parser) routes.use((c, next) => c.req.raw.text().then(() => next()));
    routes.use(middleware);
    if (mount.compress === "inside") routes.use(compress());
    routes.post("/bare", bare);
    routes.post("/saga", async (c) => script.order.run(executionOf(c), await c.req.json()));
    app.route(`/${name}`, routes.all("/*", scripted));
    return middleware;
  });

  const server = serve({ fetch: app.fetch, port: config.port, hostname: "127.0.0.1" });
  await once(server, "listening");
  return { server, middlewares };
}
