// One handler behind the middleware of each framework.

import { createRequire } from "node:module";
import { text } from "node:stream/consumers";
import { getRequestListener } from "@hono/node-server";
import express5 from "express";
import Fastify from "fastify";
import { Hono } from "hono";
import * as forExpress from "../src/adapters/express.js";
import * as forFastify from "../src/adapters/fastify.js";
import * as forHono from "../src/adapters/hono.js";
import * as forWeb from "../src/adapters/web.js";
import type { Client, MiddlewareOptions } from "../src/index.js";
import { serve } from "./support.js";

/** Gets the body of a request, and returns the status of its response, which echoes the body. */
export type Handler = (body: string) => number | Promise<number>;

/** Mounts one middleware for each of `layers`, the outermost first. Returns the address. */
type Service = (client: Client, handler: Handler, ...layers: MiddlewareOptions<unknown>[]) => Promise<string>;

const withExpress =
  (express: typeof express5): Service =>
  (client, handler, ...layers) => {
    const app = express().set("env", "test");
    for (const options of layers) app.use(forExpress.idempotency(client, options));
    return serve(
      app.use((req, res, next) => {
        text(req)
          .then(async (body) => res.status(await handler(body)).send(body))
          .catch(next);
      }),
    );
  };

const respond = async (handler: Handler, body: string) => new Response(body, { status: await handler(body) });

const withHono =
  (App: typeof Hono): Service =>
  (client, handler, ...layers) => {
    const app = new App();
    for (const options of layers) app.use(forHono.idempotency(client, options));
    app.onError((_error, c) => c.text("sorry", 500));
    return serve(getRequestListener(app.all("/*", async (c) => respond(handler, await c.req.text())).fetch));
  };

export const SERVICES = {
  express4: withExpress(createRequire(import.meta.url)("express4")),
  express5: withExpress(express5),
  async fastify(client, handler, ...layers) {
    const app = Fastify();
    for (const options of layers) app.register(forFastify.idempotency(client, options));
    app.all("/*", async ({ body = "" }, reply) => reply.code(await handler(`${body}`)).send(body));
    await app.ready();
    return serve(app.server);
  },
  hono4: withHono(createRequire(import.meta.url)("hono4").Hono),
  hono5: withHono(Hono),
  web(client, handler, ...layers) {
    const inner = async (request: Request) => respond(handler, await request.text());
    return serve(
      getRequestListener(layers.reduceRight((next, options) => forWeb.idempotency(client, options)(next), inner)),
    );
  },
} satisfies Record<string, Service>;

/** Returns the code of the response's problem, or its `Idempotency-Status`, or else `passed`. */
export async function resultOf(target: string, init: RequestInit): Promise<string> {
  const response = await fetch(`http://${target}`, { method: "POST", ...init });
  const body = await response.text();
  if (response.headers.get("content-type") === "application/problem+json") return JSON.parse(body).code;
  return response.headers.get("idempotency-status") ?? (response.ok ? "passed" : body);
}
