// The rules of an endpoint: the store's contract with the options of the middleware over it.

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

const FLAGS = ["repeatable", "sharedKeys"];

const SEVERITIES = {
  critical: { fail: "closed", retentionMs: 7 * 24 * HOUR_MS },
  high: { fail: "closed", retentionMs: 3 * 24 * HOUR_MS },
  medium: { fail: "open", retentionMs: 24 * HOUR_MS },
  low: { fail: "open", retentionMs: HOUR_MS },
} as const;

/** Headers that hand out a credential. Whoever may look up keys could act as the caller with one. */
const CREDENTIAL =
  /((access|api|auth|csrf|id|private|refresh|security|session|subject|vault|x|xsrf)-token|api-key|authorization|jwt|secret|session-id|set-cookie)$/;
/** Stands for all headers that can be stored, except credentials. */
const ALL_HEADERS = "*";

/** What happens to a key: its response is stored, it is released for a retry, or its lease expires. */
export type Disposition = "stored" | "released" | "lapses";

/** Overrides of the store's contract. Numbers outside their bounds are clamped. */
export interface RuleOptions {
  /** The default of `fail` for an endpoint whose contract was never fetched. Default: `high`. */
  severity?: Contract["severity"] | undefined;
  /** Which requests are protected, and whether one without a key is refused. */
  stage?: Contract["stage"] | undefined;
  /** The conventions of the endpoint's clients. Default: `default`. */
  profile?: "default" | "ietf" | "stripe" | "oasis" | undefined;
  /** Whether a request is executed unprotected while the store is unavailable. Never at the stage `strict`. */
  fail?: Contract["fail"] | undefined;
  /** @deprecated It has no effect: the store applies the policy of the key. */
  onLapse?: Contract["onLapse"] | undefined;
  /**
   * The work is safe to repeat: after a failure or a crash the retry runs, flagged. A policy with the severity
   * `critical` or with `on_lapse = "hold"` overrules it. Default: the failure is stored, or the key is held.
   */
  repeatable?: boolean | undefined;
  /** All callers are one. Default: a key without a scope belongs to the caller and host name that first used it. */
  sharedKeys?: boolean | undefined;
  /** What follows a 5xx, a 408 or most 4xx of a webhook. `release` says that nothing was executed. */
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
  /** How long the key of an execution is kept that a stop did not wait for. Default: the work limit. */
  workAfterStopMs?: number | undefined;
  /** The statuses that are stored. Default: those of the policy. */
  statuses?: readonly number[] | undefined;
  /** The response headers that are stored, besides `Content-Type` and `Content-Encoding`. Default: `*`. */
  headers?: readonly string[] | undefined;
  /** The part of a request's body that is compared: up to 1 MiB. Default: 256 KiB. */
  maxRequestBytes?: number | undefined;
  /** The largest response body that is stored: up to 1 MiB. */
  maxResponseBytes?: number | undefined;
}

type Resolved<T> = { [Name in keyof T]-?: NonNullable<T[Name]> };
type Optional = "leaseMs" | "retentionMs" | "statuses" | "onFailure";

export type Rules = Resolved<Omit<RuleOptions, "severity" | "onLapse" | Optional>> &
  Pick<RuleOptions, Optional> & {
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
    if (FLAGS.includes(name) && typeof value !== "boolean")
      throw new TypeError(`the rule ${name} is ${JSON.stringify(value)}: pass true or false`);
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
  const { repeatable = false, sharedKeys = false } = options;
  return {
    stage,
    profile: options.profile ?? "default",
    fail: stage === "strict" ? "closed" : (options.fail ?? policy.fail),
    repeatable,
    sharedKeys,
    onFailure: options.onFailure,
    webhook,
    inFlight: options.inFlight ?? "conflict",
    leaseMs: clamp(options.leaseMs, 50, HOUR_MS),
    retentionMs,
    windowMs: retentionMs ?? policy.retentionMs,
    waitMs: clamp(options.waitMs, 0, 60_000) ?? 10_000,
    workLimitMs,
    workAfterStopMs: options.workAfterStopMs ?? workLimitMs,
    statuses: options.statuses,
    headers: options.headers?.map((name) => name.toLowerCase()) ?? contract?.headers ?? [ALL_HEADERS],
    maxRequestBytes: clamp(options.maxRequestBytes, 0, MAX_BODY_BYTES) ?? DEFAULT_BODY_BYTES,
    maxResponseBytes:
      clamp(options.maxResponseBytes ?? contract?.maxBodyBytes, 0, MAX_BODY_BYTES) ?? DEFAULT_BODY_BYTES,
    comparedHeaders: contract?.fingerprintHeaders,
    clientHeader: contract?.clientHeader,
  };
}

/** Whether the rules select a response header. A credential, such as `Set-Cookie`, is selected only by its name. */
export function selectsHeader({ headers }: Rules, name: string): boolean {
  return headers.includes(name) || (headers.includes(ALL_HEADERS) && !isCredential(name));
}

export function isCredential(responseHeader: string): boolean {
  return CREDENTIAL.test(responseHeader);
}

function clamp(value: number | undefined, least: number, most: number): number | undefined {
  return value === undefined ? undefined : Math.round(Math.min(Math.max(value, least), most));
}
