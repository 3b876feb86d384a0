// The server under test for Fastify 5.

import { Readable } from "node:stream";
import { buffer } from "node:stream/consumers";
import compress from "@fastify/compress";
import compression from "compression";
import Fastify from "fastify";
import { executionOf, idempotency } from "holdfast-client/fastify";
import { bareResult, bareStatus } from "./script.mjs";

export async function listen({ client, config, script }) {
  const app = Fastify();
  app.removeAllContentTypeParsers();
  app.addContentTypeParser("*", (request, payload) => request.early ?? buffer(payload));
  const bare = ({ headers }, reply) =>
    reply.code(bareStatus(headers["conformance-status"])).send(bareResult(headers["conformance-padding"]));
  const scripted = async (request, reply) => {
    const { status, headers, body } = await script.effect({
      name: request.headers["conformance-case"],
      method: request.method,
      target: request.url,
      body: request.body ?? "",
      execution: executionOf(request),
    });
    reply.code(status);
    for (const [name, value] of headers) {
      const earlier = name === "set-cookie" ? undefined : reply.getHeader(name);
      reply.header(name, earlier === undefined ? value : [earlier, value].flat());
    }
    if (Buffer.isBuffer(body)) return reply.send(body.length > 0 ? body : undefined);
    return reply.send(Readable.from(body));
  };

  app.get("/ready", async () => "");
  app.post("/bare", bare);
  app.post("/recover", (request) => script.recover(script.tenant(request.headers["conformance-tenant"])));
  const middlewares = Object.entries(config.mounts).map(([name, mount]) => {
    const middleware = idempotency(
      client,
      script.options(mount, (request, header) => request.headers[header]),
    );
    const routes = async (scope) => {
      // The plugin sees a response after all hooks, so only a middleware of the raw response can wrap it.
      const gzip = compression();
      if (mount.compress === "outside")
        scope.addHook("onRequest", (request, reply, done) => gzip(request.raw, reply.raw, done));
      if (mount.body_parser) {
        scope.addHook("onRequest", async (request) => {
          request.early = buffer(request.raw);
          await request.early;
        });
      }
      await scope.register(middleware);
      if (mount.compress === "inside") await scope.register(compress, { encodings: ["gzip"] });
      scope.post("/bare", bare);
      scope.post("/saga", (request) => script.order.run(executionOf(request), JSON.parse(request.body)));
      scope.all("/*", scripted);
    };
    app.register(routes, { prefix: `/${name}` });
    return middleware;
  });

  await app.listen({ port: config.port, host: "127.0.0.1" });
  return { server: app.server, middlewares };
}
