// The middleware for Hono 4.

import type { Context, Env, MiddlewareHandler } from "hono";
import type { StoreClient } from "../client/store-client.js";
import { executionOf } from "../execution.js";
import { Middleware } from "../middleware/middleware.js";
import type { MiddlewareOptions, Settling } from "../middleware/options.js";
import { WebExchange } from "./web-exchange.js";

export { type Execution, executionOf } from "../execution.js";

/**
 * Executes a request with an idempotency key once, and gives every retry the first response. Mount it behind
 * authentication and before validators. Of several on one request, the first one applies.
 *
 * @example app.use(idempotency(client));
 */
export function idempotency<E extends Env = Env>(
  client: StoreClient,
  options: MiddlewareOptions<Context<E>> = {},
): MiddlewareHandler<E> & Settling {
  const middleware = new Middleware(client, options);
  const handler: MiddlewareHandler<E> = async (context, next) => {
    if (middleware.ignores(context.req.method) || executionOf(context)) return next();
    let earlier: Headers | undefined;
    const exchange = new WebExchange({
      request: context,
      raw: context.req.raw,
      rightOrder: "write app.use(idempotency(client)) before validators and other middleware that reads the body",
      async next() {
        earlier = headersSoFar(context);
        await next();
        if (!context.finalized) throw new Error("the context is not finalized: return a Response from the handler");
        return { response: context.res, isFromError: context.error !== undefined, earlier };
      },
    });
    waitUntil(
      context,
      middleware.handle(exchange).catch((error) => exchange.fail(error)),
    );
    const { response, isOwn } = await exchange.result.promise;
    if (isOwn) {
      for (const [name, value] of earlier ?? headersSoFar(context)) {
        if (name === "set-cookie" || !response.headers.has(name)) response.headers.append(name, value);
      }
    }
    // Hono would copy the headers of the previous response over those of the new one.
    context.res = undefined;
    context.res = response;
  };
  return Object.assign(handler, { settle: (limitMs?: number) => middleware.settle(limitMs) });
}

/** The response headers that earlier middleware has set. Reading `context.res` would make Hono copy every response. */
function headersSoFar(context: Context): Headers {
  return context.newResponse(null).headers;
}

/** On Cloudflare Workers and similar platforms, work after the response has to be announced. */
function waitUntil(context: Context, work: Promise<unknown>): void {
  try {
    context.executionCtx.waitUntil(work);
  } catch {
    // Other runtimes have no execution context, and need none.
  }
}
