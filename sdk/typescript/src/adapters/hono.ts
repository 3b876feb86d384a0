// The middleware for Hono 4 and 5.

import type { Context, Env, MiddlewareHandler } from "hono";
import type { StoreClient } from "../client/store-client.js";
import { currentExecution, executionOf } from "../execution.js";
import { idOfClaims } from "../http/identity.js";
import { Middleware } from "../middleware/middleware.js";
import type { MiddlewareOptions, Settling } from "../middleware/options.js";
import { WebExchange } from "./web-exchange.js";

export { type Execution, executionOf } from "../execution.js";

/**
 * Executes a request with an idempotency key once, and gives every retry the first response. Mount it behind
 * authentication and timeouts. Of several on one request, the first one applies.
 *
 * @example app.use(idempotency(client));
 */
export function idempotency<E extends Env = Env>(
  client: StoreClient,
  options: MiddlewareOptions<Context<E>> = {},
): MiddlewareHandler<E> & Settling {
  const middleware = new Middleware(client, options);
  const handler: MiddlewareHandler<E> = async (context, next) => {
    if (middleware.ignores(context, context.req.method, !!executionOf(context))) return next();
    let earlier: Headers | undefined;
    // Any other response is that of earlier middleware which has stopped waiting.
    let isResponseExpected = context.finalized;
    const isAnswered = () => context.finalized && !isResponseExpected;
    const exchange = new WebExchange({
      request: context,
      raw: context.req.raw,
      rightOrder: "write app.use(idempotency(client)) before middleware that reads c.req.raw or c.req.formData()",
      keptBody: hasKeptBody(context) ? () => context.req.arrayBuffer() : undefined,
      isKeptParsed: Object.keys(context.req.bodyCache)[0] === "json",
      isAnswered,
      authenticatedCaller: () => idOfClaims((context as Context).get("jwtPayload")),
      async next() {
        earlier = headersSoFar(context);
        const late = await catchLateResponse(context, next);
        if (late) return { response: late, thrown: context.error, earlier };
        if (!context.finalized) throw new Error("the context is not finalized: return a Response from the handler");
        isResponseExpected = true;
        return { response: context.res, isFromError: context.error !== undefined, thrown: context.error, earlier };
      },
    });
    waitUntil(
      context,
      middleware.handle(exchange).catch((error) => exchange.fail(error)),
    );
    const { response, isOwn } = await exchange.result.promise;
    // No server will read the body.
    if (isAnswered()) return response.body?.cancel().catch(() => {});
    if (isOwn) {
      // Of two cookies with one name the later counts, so stored ones come last, as in the first response.
      const stored = [...response.headers].filter(([name]) => name === "set-cookie");
      response.headers.delete("set-cookie");
      for (const [name, value] of [...(earlier ?? headersSoFar(context)), ...stored]) {
        if (name === "set-cookie" || !response.headers.has(name)) response.headers.append(name, value);
      }
    }
    // Hono would copy the headers of the previous response over those of the new one.
    context.res = undefined;
    context.res = response;
  };
  return Object.assign(handler, { settle: (limitMs?: number) => middleware.settle(limitMs) });
}

/** Hono 4 keeps a body only as it was read first, and would encode a form with a new boundary each time. */
function hasKeptBody(context: Context): boolean {
  return ["arrayBuffer", "blob", "text", "json"].includes(Object.keys(context.req.bodyCache)[0] ?? "");
}

/**
 * Calls `next`, and returns the application's response if earlier middleware, such as a timeout, has answered first.
 * Hono drops a response to a context that has one, so code within the execution sees it without the earlier answer.
 */
async function catchLateResponse(context: Context, next: () => Promise<void>): Promise<Response | undefined> {
  const execution = executionOf(context);
  if (!execution || currentExecution() !== execution) return void (await next());
  const prototype = Object.getPrototypeOf(context);
  let { finalized } = context;
  let isOvertaken = false;
  let late: Response | undefined;
  const isLate = () => isOvertaken && currentExecution() === execution;
  const answer = (): Response => Reflect.get(prototype, "res", context);
  Object.defineProperties(context, {
    finalized: {
      configurable: true,
      get: () => (isLate() ? late !== undefined : finalized),
      set: (value: boolean) => (finalized = value),
    },
    res: {
      configurable: true,
      get() {
        // Later middleware that reads the answer expects it: its handler has run in a foreign async context.
        if (isLate() && !late) isOvertaken = false;
        return (isLate() && late) || answer();
      },
      set(response: Response | undefined) {
        isOvertaken ||= !finalized && currentExecution() !== execution;
        if (!isLate()) return void Reflect.set(prototype, "res", response, context);
        // Later middleware has returned the result of `next`, so the answer is that of its handler.
        if ((response as unknown) === context) return;
        // `c.json` has copied the headers of the earlier answer, also those that describe its body.
        const copied = late || !response ? [] : ["content-encoding", "etag"];
        late = response && new Response(response.body, response);
        for (const name of copied)
          if (late?.headers.get(name) === answer().headers.get(name)) late.headers.delete(name);
      },
    },
  });
  try {
    await next();
    return late;
  } finally {
    Reflect.deleteProperty(context, "res");
    // The middleware of a webhook within this one has replaced the accessor by the current value.
    const { value = finalized } = Object.getOwnPropertyDescriptor(context, "finalized") ?? {};
    Object.defineProperty(context, "finalized", { value, writable: true });
  }
}

/** The response headers that earlier middleware has set. Reading `context.res` would make Hono copy every response. */
function headersSoFar(context: Context): Headers {
  // On Node.js that response shares its headers with the context, to which the handler adds its own.
  return new Headers(context.newResponse(null).headers);
}

/** On Cloudflare Workers and similar platforms, work after the response has to be announced. */
function waitUntil(context: Context, work: Promise<unknown>): void {
  try {
    context.executionCtx.waitUntil(work);
  } catch {
    // Other runtimes have no execution context, and need none.
  }
}
