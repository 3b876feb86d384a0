// What a consumer does with a message, for each way in which a job can end.

import type { Execution } from "../execution.js";
import { KeyError } from "../keys.js";
import { NotNow } from "../saga/signals.js";
import { HoldfastError } from "./errors.js";
import { NoResultError } from "./job.js";

/** The shortest wait, so that no message spins between a queue and its consumer. */
const MIN_DELAY_MS = 1000;
/** The wait for what only an operator or a worker changes. */
const OPERATOR_DELAY_MS = 30_000;
/**
 * Errors of the store that are about the message itself, so every delivery gets them. Its `key-invalid` is not: the
 * client has found the key valid, so the cluster is too old for it.
 */
const MESSAGE_ERRORS = ["body-too-large", "request-not-comparable"];

/** What to do with a message. `error` is what `run` would have thrown. */
export type Decision<Value> =
  | { action: "acknowledge"; reason: "executed" | "replayed" | "unrecorded"; value: Value }
  | { action: "acknowledge"; reason: "replay_unavailable"; value: undefined; withheld?: string }
  | { action: "later"; reason: LaterReason; delayMs: number; error: unknown }
  | { action: "dead_letter"; reason: "mismatch" | "expired" | "invalid" | "outcome_unknown" | "limited"; error: Error }
  | { action: "dead_letter"; reason: "handler_failed"; error: unknown };

/** An outcome of the store, or: the call to the store failed, the handler threw `NotNow`, or it threw anything else. */
export type LaterReason =
  | "in_progress"
  | "outcome_unknown"
  | "in_doubt"
  | "superseded"
  | "limited"
  | "store_failed"
  | "not_now"
  | "handler_failed";

/** Whether the store has paused this worker or its endpoint, because their attempts keep ending as held. */
export function isPause(error: unknown): boolean {
  return error instanceof NoResultError && error.reason.outcome === "limited" && error.reason.limit === "paused";
}

/** Whatever a handler throws says nothing about its own key, not even the error of a job within it. */
export function decisionAfterHandler(error: unknown, execution: Execution): Decision<never> {
  const { chosen, holds } = execution;
  const isReleased = chosen?.disposition === "released";
  // No delivery runs a held key, so the message would block its partition or expire unseen.
  if (holds && !isReleased) return { action: "dead_letter", reason: "handler_failed", error };
  if (error instanceof NotNow) {
    const reason = isReleased ? "not_now" : "outcome_unknown";
    return { action: "later", reason, delayMs: Math.max(error.retryAfterMs, MIN_DELAY_MS), error };
  }
  return { action: "later", reason: "handler_failed", delayMs: MIN_DELAY_MS, error };
}

/** Throws an error that is not the store's, such as the reason of a signal. */
export function decisionBeforeHandler(error: unknown): Decision<never> {
  const later = (reason: LaterReason, delayMs = OPERATOR_DELAY_MS) =>
    ({ action: "later", reason, delayMs: Math.max(delayMs, MIN_DELAY_MS), error }) as const;
  if (error instanceof KeyError || (error instanceof HoldfastError && MESSAGE_ERRORS.includes(error.code)))
    return { action: "dead_letter", reason: "invalid", error };
  if (error instanceof HoldfastError) return later("store_failed", error.retryAfterMs);
  if (!(error instanceof NoResultError)) throw error;
  const { reason } = error;
  switch (reason.outcome) {
    case "replay_unavailable": {
      const { outcome, ...cause } = reason;
      return { action: "acknowledge", reason: outcome, value: undefined, ...cause };
    }
    case "other_caller":
      return { action: "dead_letter", reason: "mismatch", error };
    case "mismatch":
    case "expired":
    case "outcome_unknown":
      return { action: "dead_letter", reason: reason.outcome, error };
    case "limited":
      // Time frees every other limit. A key that has used up its attempts gets no further grant.
      if (reason.limit === "attempts") return { action: "dead_letter", reason: reason.outcome, error };
      return later(reason.outcome, reason.retryAfterMs);
    case "in_progress":
    case "in_doubt":
      return later(reason.outcome, reason.retryAfterMs);
    case "superseded":
      return later(reason.outcome, MIN_DELAY_MS);
  }
}
