// What a response does to its key. sdk/conformance/vectors/endings.json has the cases.

import type { Rules } from "./rules.js";

/**
 * `stored_failure`: stored, and marked as an unknown outcome. `refused`: stored for the credentials that got it.
 * `failed`: the lease ends at once. `lapses`: it runs out.
 */
export type Ending = "stored" | "stored_failure" | "refused" | "released" | "failed" | "lapses";

/** What decides the ending, besides the rules. */
export interface Answer {
  status: number;
  hasRetryAfter: boolean;
  /** Of the request. */
  hasCredentials: boolean;
}

/** Statuses with which a proxy or a parser refuses the form of a message, before its handler. */
const WRONG_FORM = [407, 411, 415, 417, 421, 425, 426, 428, 431];

/** The first answer is final, unless it invites the retry. A success that is not stored never releases the key. */
export function endingOf({ status, hasRetryAfter, hasCredentials }: Answer, rules: Rules): Ending {
  const { statuses, webhook, profile } = rules;
  if (!statuses?.includes(status)) {
    const isInvited = hasRetryAfter && ((status >= 400 && status <= 499) || status === 503);
    if (isInvited || isRedirect(status) || WRONG_FORM.includes(status)) return "released";
    if (isFailure(status)) return endingOfFailure(rules, status);
    if (status < 200 || (status < 400 && statuses)) return "lapses";
    // A forgery must not hold the id of an event.
    if (webhook === "unverified" && (status === 401 || status === 403)) return "released";
    // A sender retries after any status, so handlers choose theirs freely.
    if (webhook) return endingOfFailure(rules, status);
    if (statuses) return "released";
  }
  if (isFailure(status)) return "stored_failure";
  if (status === 402 && profile === "stripe") return "stored";
  // Otherwise callers without credentials could fill the store.
  if (status === 401 && !hasCredentials) return "released";
  return status >= 401 && status <= 403 ? "refused" : "stored";
}

/** The ending of a response that leaves open what was executed. */
export function endingOfFailure({ profile, statuses, onFailure, lapseMode }: Rules, status = 500): Ending {
  if (profile === "stripe" && !statuses && status !== 408) return "stored_failure";
  if (onFailure) return onFailure === "release" ? "released" : "lapses";
  if (lapseMode === "regrant") return "failed";
  return lapseMode === "default" && !statuses ? "stored_failure" : "lapses";
}

/** An exception stops no other promise, so a retry that may run has to wait until the lease has run out. */
export function endingOfException({ statuses, onFailure, lapseMode }: Rules): Ending {
  return lapseMode === "default" && !onFailure && !statuses ? "stored_failure" : "lapses";
}

/** The handler has called another service, perhaps after an effect, so that service's refusal invites no retry. */
export function endingOfPassedOn(answer: Answer, rules: Rules): Ending {
  const ending = endingOf(answer, rules);
  const isRefusal = answer.status === 429 || ending === "released" || ending === "refused";
  return isRefusal && !isRedirect(answer.status) ? endingOfFailure(rules) : ending;
}

/** Timeout middleware answers 408 after the handler has begun. */
export function isFailure(status: number): boolean {
  return status >= 500 || status === 408;
}

/** Whether a client sends the same request, with its key, to another address. */
export function isRedirect(status: number): boolean {
  return status === 307 || status === 308;
}
