// The rules of an endpoint: the store's contract with the options of the middleware over it, and what they make of a
// status.

import { WORK_LIMIT_MS } from "../client/lease.js";
import type { Contract } from "../client/types.js";
import { isHeaderName, isNeverStored } from "./headers.js";

/** The largest body that a node stores or compares. */
export const MAX_BODY_BYTES = 1024 * 1024;
const DEFAULT_BODY_BYTES = 256 * 1024;
const HOUR_MS = 3_600_000;
const MAX_HEADERS = 128;

const CHOICES = {
  severity: ["critical", "high", "medium", "low"],
  stage: ["off", "observe", "optional", "required", "strict"],
  profile: ["default", "ietf", "stripe", "oasis"],
  fail: ["open", "closed"],
  onLapse: ["regrant", "hold"],
  onFailure: ["release", "lapse"],
  inFlight: ["conflict", "locked"],
};

/** Statuses with which a rate limiter, a proxy or a body parser turns a request away before its handler. */
const TURNED_AWAY = [407, 411, 415, 417, 421, 425, 426, 428, 429, 431];

const SEVERITIES = {
  critical: { fail: "closed", onLapse: "hold", retentionMs: 7 * 24 * HOUR_MS },
  high: { fail: "closed", onLapse: "regrant", retentionMs: 3 * 24 * HOUR_MS },
  medium: { fail: "open", onLapse: "regrant", retentionMs: 24 * HOUR_MS },
  low: { fail: "open", onLapse: "regrant", retentionMs: HOUR_MS },
} as const;

const STORED_HEADERS = `access-control-allow-credentials access-control-allow-origin access-control-expose-headers
  cache-control content-disposition content-encoding content-language content-type etag last-modified link location
  vary`.split(/\s+/);

/** The client sends the same key again: later, or after it has done what they request. */
const UNSTORED_STATUSES = [
  307, 308, 401, 402, 403, 407, 408, 409, 411, 412, 415, 417, 421, 423, 425, 426, 428, 429, 431,
];

/** What happens to a key: its response is stored, it is released for a retry, or its lease expires. */
export type Disposition = "stored" | "released" | "lapses";

/** What a response makes of its key. */
export interface Ending {
  disposition: Disposition;
  /** The response is not stored, and leaves open what was executed. */
  hasFailed: boolean;
  /** Nothing states that the failure had no effect, so the retry is flagged or held. */
  mayHaveExecuted?: boolean;
}

/** Overrides of the store's contract. Numbers outside their bounds are clamped. */
export interface RuleOptions {
  /** The defaults of `fail` and `onLapse` for an endpoint whose contract was never fetched. Default: `high`. */
  severity?: Contract["severity"] | undefined;
  /** Which requests are protected, and whether one without a key is refused. */
  stage?: Contract["stage"] | undefined;
  /** The conventions of the endpoint's clients. Default: `default`. */
  profile?: "default" | "ietf" | "stripe" | "oasis" | undefined;
  /** Whether a request is executed unprotected while the store is unavailable. Never at the stage `strict`. */
  fail?: Contract["fail"] | undefined;
  /** What the store's policy does with a key whose lease expired. */
  onLapse?: Contract["onLapse"] | undefined;
  /**
   * What follows a 5xx, a 408 or most 4xx of a webhook, unless stored. `release` says that nothing was executed.
   * Default: under `regrant` the retry is executed at once, as a possible duplicate; under `hold`, `lapse`.
   */
  onFailure?: "release" | "lapse" | undefined;
  /** `locked` answers `in-progress` with 423, for clients that never retry a 409. Default: `conflict`. */
  inFlight?: "conflict" | "locked" | undefined;
  /** 50 ms to 1 h. It is extended while the application works. */
  leaseMs?: number | undefined;
  /** How long a response is kept: 1 s to 400 days. */
  retentionMs?: number | undefined;
  /** How long a request waits for a concurrent attempt of its key: up to 60 s. Default: 10 s. */
  waitMs?: number | undefined;
  /** How long the lease is extended while the application works. Default: 5 minutes. */
  workLimitMs?: number | undefined;
  /** How long the key of an execution is held that a stop did not wait for. Default: the work limit. */
  workAfterStopMs?: number | undefined;
  /** The statuses that are stored. */
  statuses?: readonly number[] | undefined;
  /** The response headers that are stored, besides `Content-Type` and `Content-Encoding`. */
  headers?: readonly string[] | undefined;
  /** The part of a request's body that is compared: up to 1 MiB. Default: 256 KiB. */
  maxRequestBytes?: number | undefined;
  /** The largest response body that is stored: up to 1 MiB. */
  maxResponseBytes?: number | undefined;
}

type Resolved<T> = { [Name in keyof T]-?: NonNullable<T[Name]> };
type LeftToStore = "leaseMs" | "retentionMs" | "statuses";

export type Rules = Resolved<Omit<RuleOptions, "severity" | LeftToStore>> &
  Pick<RuleOptions, LeftToStore> & {
    /** Whether the application has said that a failure executes nothing. */
    isFailureClean: boolean;
    /** Whether the application has said that its work may go on after a failure. */
    keepsLease: boolean;
    webhook: "signed" | "unverified" | undefined;
    /** The greatest age of a request that says when it was first sent (OASIS). */
    windowMs: number;
    /** The request headers that the store compares; `undefined` without a contract. */
    comparedHeaders: readonly string[] | undefined;
    /** The request header that names the client in place of `User-Agent`. */
    clientHeader: string | undefined;
  };

/** Throws a `TypeError` for an option that is invalid. A misspelt stage must not weaken the protection silently. */
export function checkRuleOptions(options: RuleOptions): void {
  for (const [name, value] of Object.entries(options)) {
    const choices = (CHOICES as Record<string, string[] | undefined>)[name];
    if (value === undefined || choices?.includes(value)) continue;
    if (choices) throw new TypeError(`the rule ${name} is ${value}: write one of ${choices.join(", ")}`);
    if (/(Ms|Bytes)$/.test(name) && !(value >= 0)) throw new TypeError(`the rule ${name} is ${value}: pass a number`);
  }
  const { headers = [] } = options;
  if (headers.length > MAX_HEADERS)
    throw new TypeError(`${headers.length} headers are named: name at most ${MAX_HEADERS}`);
  for (const name of headers) {
    if (!isHeaderName(name)) throw new TypeError(`"${name}" is not a header name: write one such as location`);
    if (isNeverStored(name.toLowerCase()) && name.toLowerCase() !== "set-cookie") {
      throw new TypeError(`${name} is never stored: it belongs to one connection, moment, caller or trace`);
    }
  }
}

export function resolveRules(contract: Contract | undefined, options: RuleOptions, webhook?: Rules["webhook"]): Rules {
  const policy = contract ?? SEVERITIES[options.severity ?? "high"];
  const stage = options.stage ?? contract?.stage ?? "optional";
  const retentionMs = clamp(options.retentionMs, 1000, 400 * 24 * HOUR_MS);
  const workLimitMs = options.workLimitMs ?? WORK_LIMIT_MS;
  const onLapse = options.onLapse ?? policy.onLapse;
  return {
    stage,
    profile: options.profile ?? "default",
    fail: stage === "strict" ? "closed" : (options.fail ?? policy.fail),
    onLapse,
    onFailure: options.onFailure ?? (onLapse === "hold" ? "lapse" : "release"),
    isFailureClean: options.onFailure === "release",
    keepsLease: options.onFailure === "lapse",
    webhook,
    inFlight: options.inFlight ?? "conflict",
    leaseMs: clamp(options.leaseMs, 50, HOUR_MS),
    retentionMs,
    windowMs: retentionMs ?? policy.retentionMs,
    waitMs: clamp(options.waitMs, 0, 60_000) ?? 10_000,
    workLimitMs,
    workAfterStopMs: options.workAfterStopMs ?? workLimitMs,
    statuses: options.statuses ?? contract?.statuses,
    headers: options.headers?.map((name) => name.toLowerCase()) ?? contract?.headers ?? STORED_HEADERS,
    maxRequestBytes: clamp(options.maxRequestBytes, 0, MAX_BODY_BYTES) ?? DEFAULT_BODY_BYTES,
    maxResponseBytes:
      clamp(options.maxResponseBytes ?? contract?.maxBodyBytes, 0, MAX_BODY_BYTES) ?? DEFAULT_BODY_BYTES,
    comparedHeaders: contract?.fingerprintHeaders,
    clientHeader: contract?.clientHeader,
  };
}

/**
 * After a failure the rules decide. Any other 4xx that is not stored means that nothing was executed, and so does a
 * redirect of the request itself. A success that is not stored never releases the key.
 */
export function dispositionOf(status: number, rules: Rules): Disposition {
  if (isStored(status, rules)) return "stored";
  if (isFailure(status, rules)) return dispositionOfFailure(rules);
  return isRedirect(status) || (status >= 400 && status <= 499) ? "released" : "lapses";
}

export function endingOfStatus(status: number, rules: Rules): Ending {
  const disposition = dispositionOf(status, rules);
  const hasFailed = disposition !== "stored" && isFailure(status, rules);
  return { disposition, hasFailed, mayHaveExecuted: hasFailed && !rules.isFailureClean };
}

/** The ending of a failure that `onFailure` does not vouch for. */
export function endingOfUnknownEffect(rules: Rules): Ending {
  const disposition = rules.onLapse === "regrant" ? dispositionOfFailure(rules) : "lapses";
  return { disposition, hasFailed: true, mayHaveExecuted: true };
}

function dispositionOfFailure({ onFailure }: Rules): Disposition {
  return onFailure === "release" ? "released" : "lapses";
}

/** Whether a status that is not stored leaves open what was executed. */
export function isFailure(status: number, { webhook }: Rules): boolean {
  if (TURNED_AWAY.includes(status)) return false;
  // A sender retries after any status, so handlers choose theirs freely. But a forgery must not hold an id.
  if (webhook && status >= 400 && status <= 499) return webhook === "signed" || (status !== 401 && status !== 403);
  // Timeout middleware answers 408 after the handler has begun.
  return status === 408 || (status >= 500 && status <= 599);
}

/** Whether a client sends the same request, with its key, to another address. */
export function isRedirect(status: number): boolean {
  return status === 307 || status === 308;
}

function isStored(status: number, { statuses, profile }: Rules): boolean {
  if (statuses) return statuses.includes(status);
  if (status === 402 || (status >= 500 && status <= 599)) return profile === "stripe";
  return status >= 200 && status <= 499 && !UNSTORED_STATUSES.includes(status);
}

function clamp(value: number | undefined, least: number, most: number): number | undefined {
  return value === undefined ? undefined : Math.round(Math.min(Math.max(value, least), most));
}
