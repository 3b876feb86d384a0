// Responses that do not come from the application: problems (RFC 9457) with their status, headers and advice.
// docs/reference/errors has a page for each code, and sdk/conformance/vectors/problems.json the exact bytes.

import { type HoldfastError, isAccessDenied } from "../client/errors.js";
import type { Denial, Envelope, Limited } from "../client/types.js";
import { utf8 } from "../platform/bytes.js";
import { LIMITER_HINT, type Marks, UNKNOWN_OUTCOME, type Unavailable, withMarks } from "./headers.js";
import type { Rules } from "./rules.js";

/** Why a request gets no response of the application. */
export type Refusal = { retryAfterMs?: number; isOutcomeUnknown?: boolean } & (
  | { code: "key-missing"; place?: string }
  | { code: "tenant-missing" | "request-unreadable" | "other-caller" | "handler-failed" }
  | { code: "key-reused"; isMessage?: boolean }
  | { code: "request-not-comparable" | "in-progress" | "in-doubt" | "key-expired" }
  | { code: "gateway-overloaded" | "body-consumed" }
  | { code: "key-invalid" | "signature-invalid" | "store-unavailable" | "store-refused"; detail: string }
  | { code: "request-timeout"; limitMs: number }
  | { code: "outcome-unknown"; attempt: number }
  | { code: "superseded"; epoch: number | bigint }
  | ({ code: "rate-limited" | "quota-exceeded" } & Omit<Limited, "outcome">)
  | {
      code: "replay-unavailable";
      reason: Unavailable;
      status: number;
      sha256: string | undefined;
      isPartial?: boolean;
      isSealed?: boolean;
    }
);

/** `rejected`: OASIS clients get `Repeatability-Result: rejected`. `shouldRetry`: the status alone would mislead. */
type Facts = [status: number, title: string, traits?: { retryable?: true; shouldRetry?: boolean; rejected?: true }];

const CATALOG: Record<Refusal["code"], Facts> = {
  "key-missing": [400, "The idempotency key is missing", { rejected: true }],
  "key-invalid": [400, "The idempotency key is not valid", { rejected: true }],
  "signature-invalid": [400, "The signature of the webhook is not valid"],
  "tenant-missing": [401, "The tenant of the request is unknown"],
  "request-unreadable": [400, "The request cannot be read", { retryable: true }],
  "request-timeout": [408, "The request did not arrive in time", { retryable: true }],
  "key-reused": [409, "The idempotency key was used for another request", { shouldRetry: false, rejected: true }],
  "request-not-comparable": [409, "The request cannot be compared with the key's first one", { shouldRetry: false }],
  "other-caller": [409, "The idempotency key was used by another caller", { shouldRetry: false }],
  "in-progress": [409, "The same request is being executed", { retryable: true, shouldRetry: true }],
  "outcome-unknown": [409, "It is not known whether an earlier attempt was executed", { shouldRetry: false }],
  "in-doubt": [503, "A failed region may have executed the request", { retryable: true }],
  superseded: [503, "This region is behind", { retryable: true }],
  "store-unavailable": [503, "The store is not available", { retryable: true }],
  "store-refused": [500, "The store rejects the call of the service", { shouldRetry: false }],
  "handler-failed": [500, "The service has failed to execute the request", { shouldRetry: false }],
  "key-expired": [400, "The idempotency key is older than the retention", { rejected: true }],
  "rate-limited": [429, "Too many new keys at a time", { retryable: true }],
  "quota-exceeded": [429, "A quota of stored keys is used up", { retryable: true }],
  "replay-unavailable": [409, "The request was executed, and its response is not stored", { shouldRetry: false }],
  "gateway-overloaded": [503, "The service has too many requests", { retryable: true }],
  "body-consumed": [500, "The request body was read before it could be compared", { shouldRetry: false }],
};

const MISMATCH_STATUS = { default: 409, ietf: 422, stripe: 400, oasis: 400 };
const MIN_RETRY_AFTER_MS = 1000;

/** This process has no capacity for the request. */
export const OVERLOADED: Refusal = { code: "gateway-overloaded", retryAfterMs: 1000 };
export const DEFAULT_PAGES = "/errors/";

export interface ProblemContext {
  rules: Pick<Rules, "profile" | "inFlight">;
  /** The URL prefix of the error pages. */
  pages: string;
  epoch?: string | undefined;
  challenge?: string | undefined;
}

export function problemResponse(refusal: Refusal, { rules, pages, epoch, challenge }: ProblemContext): Envelope {
  const { code, retryAfterMs } = refusal;
  const [, title, { retryable = false, shouldRetry, rejected } = {}] = CATALOG[code];
  const [status, detail] = [statusOf(code, rules), detailOf(refusal)];
  const headers: Marks = {
    "content-type": "application/problem+json",
    "retry-after": retryAfterMs === undefined ? undefined : secondsUp(retryAfterMs),
    "stripe-should-retry": shouldRetry?.toString(),
    "holdfast-epoch": epoch,
    "repeatability-result": rejected && rules.profile === "oasis" ? "rejected" : undefined,
    "www-authenticate": status === 401 ? (challenge ?? 'Bearer realm="api"') : undefined,
    link: code === "key-missing" ? `<${pages}${code}>; rel="describedby"` : undefined,
    ...("limit" in refusal && limitHeaders(refusal)),
    ...(refusal.isOutcomeUnknown && UNKNOWN_OUTCOME),
    ...(refusal.code === "replay-unavailable" && refusal.status === 429 && !refusal.isOutcomeUnknown && LIMITER_HINT),
  };
  const problem = {
    type: pages + code,
    title,
    status,
    detail,
    code,
    retryable,
    ...("reason" in refusal && {
      reason: refusal.reason,
      response: { status: refusal.status, sha256: refusal.sha256 ?? null },
      ...(refusal.isSealed && { sealed: true }),
    }),
    // Stripe's libraries build their exceptions from this member.
    ...(rules.profile === "stripe" && { error: { ...stripeError(code, status), message: detail } }),
  };
  return { status, headers: withMarks([], headers), body: utf8(JSON.stringify(problem)) };
}

/** Begins the detail of every refusal of a body that cannot be searched for its key. */
export const READ_FROM = "the key is read from";

export function invalidKey(detail: string): Refusal {
  return { code: "key-invalid", detail };
}

export function refusalOfDenial(denial: Denial): Refusal {
  switch (denial.outcome) {
    case "mismatch":
      return { code: "key-reused" };
    case "other_caller":
      return { code: "other-caller" };
    case "in_progress":
      return { code: "in-progress", retryAfterMs: denial.retryAfterMs };
    case "outcome_unknown":
      return { code: "outcome-unknown", attempt: denial.attempt };
    case "in_doubt":
      return { code: "in-doubt", retryAfterMs: denial.retryAfterMs };
    case "superseded":
      return { code: "superseded", epoch: denial.knownEpoch, retryAfterMs: 0 };
    case "expired":
      return { code: "key-expired" };
    case "limited":
      // Only time or an operator frees a quota.
      return { ...denial, code: /-keys$|-bytes$|^endpoints$/.test(denial.limit) ? "quota-exceeded" : "rate-limited" };
  }
}

/** Addresses and settings are for the operator: the caller gets the error's code only. */
export function refusalOfError(error: HoldfastError): Refusal {
  const { code, retryAfterMs, definite } = error;
  if (code === "key-invalid") return { code, detail: error.message.slice(code.length + 2) };
  if (code === "request-not-comparable") return { code };
  if (code === "client-overloaded" || code === "client-closed") return OVERLOADED;
  // Refused credentials are no outage, even if an earlier send of the call had no response.
  if ((retryAfterMs === undefined && definite) || isAccessDenied(error)) return { code: "store-refused", detail: code };
  const cause = code === "status-foreign" ? "something other than the store answered" : "the store did not respond";
  const detail = code === "overloaded" ? "the store is overloaded" : `${cause} (${code})`;
  return { code: "store-unavailable", detail, retryAfterMs: Math.max(retryAfterMs ?? 0, MIN_RETRY_AFTER_MS) };
}

/** An overload is no outage: the store can still show whether a key is in use. */
export function isOutage(error: HoldfastError): boolean {
  // A wrong address refuses every call, and an endpoint that failed open for it would never be protected.
  if (error.code === "status-foreign" && error.definite) return false;
  return error.code !== "overloaded" && refusalOfError(error).code === "store-unavailable";
}

export function secondsUp(ms: number): string {
  return String(Math.ceil(ms / 1000));
}

function statusOf(code: Refusal["code"], { profile, inFlight }: ProblemContext["rules"]): number {
  if (code === "key-reused") return MISMATCH_STATUS[profile];
  if (code === "in-progress" && inFlight === "locked") return 423;
  if (code === "key-expired" && profile === "oasis") return 412;
  return CATALOG[code][0];
}

function limitHeaders({ limit, retryAfterMs, quota, windowSeconds }: Omit<Limited, "outcome">): Marks {
  const name = `"${limit.replace(/[^ -~]|["\\]/g, "")}"`;
  const window = windowSeconds === undefined ? "" : `;w=${windowSeconds}`;
  return {
    ratelimit: `${name};r=0;t=${secondsUp(retryAfterMs)}`,
    "ratelimit-policy": quota === undefined ? undefined : `${name};q=${quota}${window}`,
  };
}

function stripeError(code: Refusal["code"], status: number): { type: string; code: string } {
  if (code === "key-reused") return { type: "idempotency_error", code };
  if (code === "in-progress") return { type: "invalid_request_error", code: "idempotency_key_in_use" };
  return { type: status >= 500 ? "api_error" : "invalid_request_error", code };
}

function detailOf(refusal: Refusal): string {
  switch (refusal.code) {
    case "key-missing": {
      const place = refusal.place ? `. The key is ${refusal.place}` : "";
      return `this request needs an idempotency key and has none: send a new key for each operation, and the same one for its retries${place}`;
    }
    case "key-invalid":
    case "signature-invalid":
      return refusal.detail;
    case "tenant-missing":
      return "the tenant of this request is unknown: send it with credentials";
    case "request-unreadable":
      return "the request body ended early: send the request again";
    case "request-timeout":
      return `the request body did not arrive within ${refusal.limitMs} ms`;
    case "other-caller":
      return "the key was first used with other credentials or another host name, and that request may have been executed: if it was yours, look up its result, and do not send it again under a new key";
    case "handler-failed":
      return "the service failed while it executed this request, and the work may have happened: look up its result before you send it again under a new key";
    case "key-reused":
      // Equal protobuf messages can have other bytes, so a new key could repeat the effect.
      if (refusal.isMessage)
        return "the key was used for a message with other bytes. If this is a retry, the message was serialized differently, as happens with map fields: send the first bytes again, or serialize deterministically. With a new key the operation may be executed twice";
      return "the key was used for another request: use a new key for a new operation";
    case "request-not-comparable":
      return "this request cannot be compared with the first one of its key, so it may be another request. It was not executed: send it the same way as the first one";
    case "in-progress":
      return "the same request has begun, and its outcome is not known yet: keep the key, and retry with it";
    case "outcome-unknown":
      return `attempt ${refusal.attempt} may have been executed, and its outcome is unknown: this is not a failure. Keep the key, and check for the effect, or wait until the outcome is resolved`;
    case "in-doubt":
      return "an earlier request with this key may have been executed by a region that has failed, or before the store lost data. This request was not executed: retry with the same key until that region returns or is declared lost, or an operator runs `holdfast ctl accept-loss`. Use a new key only if this operation was never sent before";
    case "superseded":
      return `this region is in epoch ${refusal.epoch}, which is older than that of the key. The request was not executed: retry with the same key in another region`;
    case "store-unavailable":
      return `${refusal.detail}. The request was not executed: retry with the same key`;
    case "store-refused":
      return `the store rejects the call of this service: ${refusal.detail}`;
    case "key-expired":
      return "the key is older than the retention, so it is unknown whether it was executed before. The request was not executed now";
    case "rate-limited":
      return `the limit ${JSON.stringify(refusal.limit)} allows no new key now: retry later`;
    case "quota-exceeded":
      return `the quota ${JSON.stringify(refusal.limit)} is used up: retry later, or request a higher quota`;
    case "replay-unavailable": {
      // The status of a seal was never sent by the service.
      if (refusal.isSealed)
        return "a request with this key was executed, and an operator sealed the key because its response was lost: do not send it again, and ask the service for the result";
      if (refusal.isPartial)
        return `the request was executed with status ${refusal.status}, and is longer than max_request_bytes, so its response was not stored: do not send it again`;
      const why =
        refusal.reason === "streaming"
          ? "was streamed, not stored"
          : "was too large, is not kept by policy, or was erased";
      return `the request was executed with status ${refusal.status}, and its response ${why}: do not send it again`;
    }
    case "gateway-overloaded":
      return "this gateway has too many requests in progress. The request was not executed: retry later";
    case "body-consumed":
      return "the request body was read before it reached the idempotency middleware. The request was not executed: mount the middleware before the body parser";
  }
}
