// The middleware for handlers that take a `Request` and return a `Response`.

import type { StoreClient } from "../client/store-client.js";
import { type Execution, executionOf } from "../execution.js";
import { Middleware } from "../middleware/middleware.js";
import type { MiddlewareOptions, Settling } from "../middleware/options.js";
import { WebExchange } from "./web-exchange.js";

export { type Execution, executionOf } from "../execution.js";

/** Options of the middleware, with one for platforms that stop a process after its response. */
export interface WebOptions extends MiddlewareOptions<Request> {
  /** Keeps the process alive until the outcome of a request is recorded. */
  waitUntil?: ((work: Promise<unknown>) => void) | undefined;
}

/** Wraps handlers. All of them share the limits of one middleware. */
export interface WebMiddleware extends Settling {
  <Subject extends Request, Rest extends unknown[]>(
    handler: (request: Subject, ...rest: Rest) => Response | Promise<Response>,
  ): (request: Subject, ...rest: Rest) => Promise<Response>;
}

/**
 * Returns a wrapper that executes a request with an idempotency key once, and gives every retry the first response.
 *
 * @example export const POST = idempotency(client)(async (request) => Response.json(await charge(request)));
 */
export function idempotency(client: StoreClient, options: WebOptions = {}): WebMiddleware {
  const middleware = new Middleware(client, options);
  const wrap =
    <Subject extends Request, Rest extends unknown[]>(
      handler: (request: Subject, ...rest: Rest) => Response | Promise<Response>,
    ) =>
    async (request: Subject, ...rest: Rest) => {
      if (middleware.ignores(request, request.method, !!executionOf(request))) return handler(request, ...rest);
      const exchange = new WebExchange<Request>({
        request,
        raw: request,
        rightOrder: "read the body inside the handler that idempotency(client) wraps, or read a clone of the request",
        next: async () => {
          try {
            return { response: await handler(request, ...rest) };
          } catch (error) {
            return { response: responseOfNextError(error, executionOf(request)) };
          }
        },
      });
      const work = middleware.handle(exchange).catch((error) => exchange.fail(error));
      options.waitUntil?.(work);
      return (await exchange.result.promise).response;
    };
  return Object.assign(wrap, { settle: (limitMs?: number) => middleware.settle(limitMs) });
}

/** Returns the response that Next.js makes of what `redirect()` or `notFound()` throws. Throws any other error on. */
function responseOfNextError(error: unknown, execution: Execution | undefined): Response {
  const digest = (error as { digest?: unknown } | undefined)?.digest;
  if (!execution || typeof digest !== "string") throw error;
  const [, location, status] = /^NEXT_REDIRECT;\w+;(.*);(30\d);$/.exec(digest) ?? [];
  if (location !== undefined) {
    // Its status is 307 by default, which would release the key, but it does not show that nothing was executed.
    execution.chosen ??= { disposition: "stored", isImplied: true };
    return new Response(null, { status: Number(status), headers: { location } });
  }
  const [, refusal] = /^NEXT_HTTP_ERROR_FALLBACK;(4\d\d)$/.exec(digest) ?? [];
  if (!refusal) throw error;
  return new Response(null, { status: Number(refusal) });
}
