// The plugin for Fastify 5. It runs in `preParsing`, and sees the response as it leaves: after all `onSend` hooks.

import { subscribe } from "node:diagnostics_channel";
import { IncomingMessage, type OutgoingHttpHeaders } from "node:http";
import { finished, PassThrough, type Readable } from "node:stream";
import type { FastifyInstance, FastifyPluginAsync, FastifyRequest, RawServerBase } from "fastify";
import type { StoreClient } from "../client/store-client.js";
import { idOfUser } from "../http/identity.js";
import { MAX_BODY_BYTES } from "../http/rules.js";
import type { Sink, TapEnd } from "../middleware/exchange.js";
import { Middleware } from "../middleware/middleware.js";
import type { MiddlewareOptions, Settling } from "../middleware/options.js";
import { isConsumed, NodeExchange, tapIncoming } from "./node-exchange.js";

export { type Execution, executionOf } from "../execution.js";

/** The plugin, for a server of any kind. `app.close()` calls `settle` when the connections have ended. */
export type FastifyMiddleware = FastifyPluginAsync<Record<never, never>, RawServerBase> & Settling;

const exchanges = new WeakMap<FastifyRequest, NodeExchange<FastifyRequest>>();
let isWatchingHandlers = false;

/**
 * Executes a request with an idempotency key once, and gives every retry the first response. It applies to the routes
 * of the scope in which it is registered. Authenticate in `onRequest`: replays do not reach later hooks.
 *
 * @example app.register(idempotency(client));
 */
export function idempotency(client: StoreClient, options: MiddlewareOptions<FastifyRequest> = {}): FastifyMiddleware {
  const middleware = new Middleware(client, options);
  watchHandlers();
  const plugin = async (app: FastifyInstance) => {
    app.addHook("preParsing", (request, reply, payload, done) => {
      if (middleware.ignores(request, request.method, !!exchanges.get(request)?.isExecuted)) return done(null, payload);
      let body: Readable = payload;
      const exchange = new NodeExchange({
        request,
        req: request.raw,
        res: reply.raw,
        target: request.originalUrl,
        rightOrder: "register idempotency(client) before hooks that read the body, and read none in onRequest",
        log: client.log,
        authenticatedCaller: () => idOfUser((request as { user?: unknown }).user),
        isBodyConsumed: () => isConsumed(payload),
        tapBody(sink) {
          // Parsers of multipart bodies read `request.raw`, so that stream has to stay whole.
          if (payload instanceof IncomingMessage) return tapIncoming(payload, sink);
          body = readAhead(payload);
          return tapFlowing(payload, sink);
        },
        unreadBody: () => body,
        earlierHeaders: () => reply.getHeaders() as OutgoingHttpHeaders,
        next: () => done(null, body),
        handlersAwaitResponses: true,
        takeOver() {
          // A stored response has passed the `onSend` hooks already.
          for (const [name, value] of Object.entries(reply.getHeaders()))
            if (value !== undefined) reply.raw.setHeader(name, value);
          reply.hijack();
          body.resume();
        },
      });
      exchanges.set(request, exchange);
      middleware.handle(exchange).catch(done);
    });
    app.addHook("onError", (request, _reply, error, done) => {
      void exchanges.get(request)?.fail(error);
      done();
    });
    app.addHook("onClose", async () => void (await middleware.settle()));
  };
  return Object.assign(plugin as unknown as FastifyPluginAsync<Record<never, never>, RawServerBase>, {
    // What `fastify-plugin` sets: the hooks apply to the scope of the caller.
    [Symbol.for("skip-override")]: true,
    [Symbol.for("plugin-meta")]: { name: "holdfast-client", fastify: "5.x" },
    settle: (limitMs?: number) => middleware.settle(limitMs),
  });
}

/** No hook runs when a handler ends after its response, as after `handlerTimeout`. Fastify publishes that instead. */
function watchHandlers(): void {
  if (isWatchingHandlers) return;
  isWatchingHandlers = true;
  const ends = new WeakMap<NodeExchange<FastifyRequest>, () => void>();
  const on = (event: string, listener: (exchange: NodeExchange<FastifyRequest>, isAsync: boolean) => void) =>
    subscribe(`tracing:fastify.request.handler:${event}`, (message) => {
      const { request, async } = message as { request: FastifyRequest; async: boolean };
      const exchange = exchanges.get(request);
      if (exchange) listener(exchange, async);
    });
  on("end", (exchange, isAsync) => isAsync && ends.set(exchange, exchange.beginHandler()));
  on("asyncStart", (exchange) => {
    ends.get(exchange)?.();
    ends.delete(exchange);
  });
  on("error", (exchange) => exchange.failLate());
}

/** Returns a stream of the same bytes that buffers more than is ever compared. */
function readAhead(payload: Readable & { receivedEncodedLength?: number }): Readable {
  const ahead = new PassThrough({ highWaterMark: MAX_BODY_BYTES + 1 }).on("error", () => {});
  finished(payload, { writable: false }, (error) => error && ahead.destroy(error));
  Object.defineProperty(ahead, "receivedEncodedLength", { get: () => payload.receivedEncodedLength });
  return payload.pipe(ahead);
}

function tapFlowing(payload: Readable, sink: Sink): Promise<TapEnd> {
  return new Promise((resolve) => {
    const show = (chunk: Buffer | string) => {
      if (sink(typeof chunk === "string" ? Buffer.from(chunk) : chunk)) return;
      payload.off("data", show);
      resolve("stopped");
    };
    finished(payload.on("data", show), { writable: false }, (error) => resolve(error ? "broken" : "ended"));
  });
}
