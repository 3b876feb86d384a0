// Options of the middleware, the same for every framework.

import type { ErrorFilter } from "../client/job.js";
import type { ResponseStatus } from "../http/headers.js";
import type { KeyOptions } from "../http/key-source.js";
import type { Refusal } from "../http/refusals.js";
import type { RuleOptions, Rules } from "../http/rules.js";
import type { UnverifiedWebhookOptions, WebhookOptions } from "../http/webhook.js";

/**
 * The result of a request: its `Idempotency-Status`, the code of its refusal, or one of these. `no-key`: executed
 * without a key. `died`: the application threw. `caller-gone`: not executed, because the caller had left. `unseen`: not
 * observed. `failed-late` is a second verdict of a request: the application threw after its success was stored.
 */
export type Verdict = ResponseStatus | Refusal["code"] | "no-key" | "died" | "caller-gone" | "unseen" | "failed-late";

/** The result of a request; at the stage `observe`, the one that protection would have had. */
export interface RequestEvent {
  endpoint: string;
  stage: Rules["stage"];
  verdict: Verdict;
  /** The store's error, if there was one. */
  error: unknown;
}

type CallerId = string | number | bigint | null | undefined;

/** Options of the middleware. `Request` is the request of the framework. */
export interface MiddlewareOptions<Request> {
  /**
   * The tenant of all keys, or of a request. Derive it from the authenticated caller: clients that can choose it can
   * read each other's responses. Tenants are registered in the store, up to 10,000, and users get a `scope`. A request
   * without one gets 401. Default: the client's `defaultTenant`.
   */
  tenant?: string | ((request: Request) => string | undefined | Promise<string | undefined>) | undefined;
  /**
   * The authenticated caller, such as the id of a user. Each scope has its own keys, so no caller gets the response of
   * another. A request without one gets 401. Default: a key belongs to the caller that first used it.
   */
  scope?: ((request: Request) => string | null | undefined | Promise<string | null | undefined>) | undefined;
  /**
   * The id of the authenticated caller, or nothing for an anonymous one. A retry of that caller gets its response even
   * with a renewed token or session. It changes no key. Default: the user of Passport, express-jwt, Fastify's
   * `request.user` or Hono's `jwtPayload`. Without an id, a retry needs the credentials of the first request.
   */
  caller?: ((request: Request) => CallerId | Promise<CallerId>) | undefined;
  /** Where a request has its key. Default: the header of the profile, such as `Idempotency-Key`. */
  key?: KeyOptions | undefined;
  /** Takes the id of each delivery as its key, and verifies the signature of a `sender`. It excludes `key`. */
  webhook?: WebhookOptions | UnverifiedWebhookOptions | undefined;
  /**
   * The name that selects the policy. Requests are compared by it. A webhook with a `sender` needs one. Default: method
   * and path, without the query.
   */
  endpoint?: string | ((request: Request) => string) | undefined;
  /** Overrides of the store's contract, for all endpoints or for each request. */
  rules?:
    | RuleOptions
    | ((subject: { tenant: string | undefined; endpoint: string; request: Request }) => RuleOptions)
    | undefined;
  /** Errors which mean that a handler has executed nothing: the key is released, and the retry runs without a flag. */
  releaseFor?: ErrorFilter | undefined;
  /** The methods for which a stage requires a key. Other writes are protected if they have one. Default: POST and PATCH. */
  methods?: readonly string[] | undefined;
  /** The URL prefix of the error pages, for `type` and `Link`. Default: `/errors/`. */
  pages?: string | undefined;
  /** `WWW-Authenticate` for a request without a tenant. Default: `Bearer realm="api"`. */
  challenge?: string | undefined;
  /** Gets the result of each request, for metrics. Without it, errors of the store go to the client's log. */
  onVerdict?: ((event: RequestEvent) => void) | undefined;
  /** Limit for receiving the compared part of a request. Default: 30,000. */
  requestLimitMs?: number | undefined;
  /** How long a response of unknown length may be silent before it is passed on as a stream. Default: 1,000. */
  silenceMs?: number | undefined;
  /** How long a caller waits until its response is stored. Default: 5,000. */
  recordLimitMs?: number | undefined;
  /** Memory for all buffered requests; responses have as much. Default: 256 MiB. */
  maxBufferedBytes?: number | undefined;
  /** Protected requests at a time. Default: 16,384. */
  maxProtected?: number | undefined;
  /** Observed requests at a time. Default: 1,024. */
  maxObserved?: number | undefined;
  /** Whether the counts of requests are reported to the store, for `holdfast governance`. Default: true. */
  reportTraffic?: boolean | undefined;
  /** How often they are reported: 100 to 60,000. Default: 60,000. */
  reportPeriodMs?: number | undefined;
}

/** What every middleware has, besides being one. */
export interface Settling {
  /**
   * Waits until all executions have ended and are recorded, also those whose callers have gone, and sends the last
   * traffic report. Call it when the server has stopped accepting requests.
   *
   * @param limitMs Default: 10,000. The keys of executions that outlast it are held for `workAfterStopMs`.
   * @returns How many were still running.
   */
  settle(limitMs?: number): Promise<number>;
}
