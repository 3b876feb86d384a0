// The middleware for Express 4 and 5. It uses nothing of Express but `originalUrl`, `app.use` and `route`.

import type { IncomingMessage, ServerResponse } from "node:http";
import type { StoreClient } from "../client/store-client.js";
import { executionOf } from "../execution.js";
import { idOfClaims, idOfUser } from "../http/identity.js";
import { toEnvelope } from "../http/stored-response.js";
import { Middleware } from "../middleware/middleware.js";
import type { MiddlewareOptions, Settling } from "../middleware/options.js";
import { isConsumed, NodeExchange, tapIncoming } from "./node-exchange.js";
import { sendWhole } from "./node-response.js";

export { type Execution, executionOf } from "../execution.js";

type Next = (error?: unknown) => void;

/** The middleware, with the means to wait for it at a stop. */
export type ExpressMiddleware<Request> = ((req: Request, res: ServerResponse, next: Next) => void) & Settling;

interface App {
  parent?: App;
  use(handler: unknown): void;
}

interface Route {
  stack?: { handle: (...args: unknown[]) => unknown }[];
}

const exchanges = new WeakMap<IncomingMessage, NodeExchange<IncomingMessage>>();
const watchedApps = new WeakSet<App>();
const watchedLayers = new WeakSet<object>();

/**
 * Executes a request with an idempotency key once, and gives every retry the first response. Mount it behind
 * authentication, and if you can before body parsers. Of several on one request, the first one applies.
 *
 * @example app.use(idempotency(client), express.json());
 */
export function idempotency<Request extends IncomingMessage = IncomingMessage>(
  client: StoreClient,
  options: MiddlewareOptions<Request> = {},
): ExpressMiddleware<Request> {
  const middleware = new Middleware(client, options);
  const handler = (req: Request, res: ServerResponse, next: Next) => {
    if (middleware.ignores(req, req.method ?? "", !!exchanges.get(req)?.isExecuted)) return next();
    const { originalUrl = req.url ?? "", app } = req as { originalUrl?: string; app?: App };
    if (app) watchErrors(app);
    const exchange = new NodeExchange({
      request: req,
      req,
      res,
      target: originalUrl,
      rightOrder: "mount idempotency(client) before what reads the body, or keep its bytes in req.rawBody",
      log: client.log,
      authenticatedCaller: () => authenticatedCaller(req),
      isBodyConsumed: () => isConsumed(req),
      tapBody: (sink) => tapIncoming(req, sink),
      earlierHeaders: () => res.getHeaders(),
      next() {
        if (executionOf(req)) watchRoutes(req);
        next();
      },
    });
    exchanges.set(req, exchange);
    middleware.handle(exchange).catch(next);
  };
  return Object.assign(handler, { settle: (limitMs?: number) => middleware.settle(limitMs) });
}

/**
 * An error handler that shows an error to the middleware, and passes it on. Mount it before your own error handlers, so
 * that a provider's 429 which reaches them by `next(error)` counts as a failure. Errors that no handler answers are
 * noticed without it.
 */
export function noteError(error: unknown, req: IncomingMessage, _res: ServerResponse, next: Next): void {
  const held = exchanges.get(req)?.fail(error);
  if (held) void held.then(() => setImmediate(next, error));
  else next(error);
}

/** Sends a `Response`, such as that of a saga. */
export async function send(res: ServerResponse, response: Response): Promise<void> {
  sendWhole(res, await toEnvelope(response));
}

/** Passport has a user, and express-jwt the claims of a verified token. Any other `req.user` may be a guest. */
function authenticatedCaller(req: object): string | undefined {
  const { user, auth, isAuthenticated } = req as { user?: unknown; auth?: unknown; isAuthenticated?: unknown };
  const isOfPassport = typeof isAuthenticated === "function" && isAuthenticated.call(req) === true;
  const ids = [isOfPassport && idOfUser(user), idOfClaims(auth)];
  return ids.filter(Boolean).join(" ") || undefined;
}

/** Express shows errors only to handlers behind the route, so one is appended when the first request arrives. */
function watchErrors(app: App): void {
  if (watchedApps.has(app)) return;
  watchedApps.add(app);
  if (app.parent) watchErrors(app.parent);
  else app.use(noteError);
}

/** Express tells no middleware when a handler ends, but sets `req.route` before it calls those of a route. */
function watchRoutes(req: IncomingMessage & { route?: Route }): void {
  let current: Route | undefined;
  const set = (route: Route | undefined) => {
    current = route;
    for (const layer of route?.stack ?? []) {
      // A proxy has the function's name, and the length by which Express knows an error handler.
      if (!watchedLayers.has(layer)) layer.handle = new Proxy(layer.handle, { apply: callHandler });
      watchedLayers.add(layer);
    }
  };
  set(req.route);
  Object.defineProperty(req, "route", { configurable: true, enumerable: true, get: () => current, set });
}

/** Express gets what the handler returns or throws, as a promise of its own if it is one. */
function callHandler(handler: (...args: unknown[]) => unknown, self: unknown, args: unknown[]): unknown {
  const exchange = exchanges.get(args[0] as IncomingMessage);
  if (!exchange?.isExecuted) return handler.apply(self, args);
  const rethrow = (error: unknown) => {
    exchange.noteThrown(error);
    exchange.failLate();
    throw error;
  };
  try {
    const result = handler.apply(self, args);
    return result instanceof Promise ? result.catch(rethrow).finally(exchange.beginHandler()) : result;
  } catch (error) {
    return rethrow(error);
  }
}
