// Finds the ending of an execution from all that the middleware sees of it: the response, the exception behind that, the
// choice of the application, and the upload. It calls no store.

import type { HeaderLines } from "../client/types.js";
import type { Execution } from "../execution.js";
import { type Ending, endingOf, endingOfException, endingOfPassedOn } from "../http/ending.js";
import { type CallStatus, endingOfCall } from "../http/grpc-web.js";
import type { Rules } from "../http/rules.js";
import type { HeldResponse } from "./exchange.js";

/** A response, with what the application threw before it. */
export type Judged = { status: number; headers: HeaderLines } & Partial<Pick<HeldResponse, "isFromError" | "thrown">>;

export interface Circumstances {
  rules: Rules;
  hasCredentials: boolean;
  /** Absent at the stage `observe`. */
  execution?: Execution | undefined;
}

/** The ending of a response for which the application has chosen none. `call` is its status, if it is one of gRPC-Web. */
export function judge(response: Judged, circumstances: Circumstances, call?: CallStatus): Ending {
  const { rules, hasCredentials, execution } = circumstances;
  if (call) return keepingReceipt(endingOfCall(call, hasCredentials, rules), execution);
  if (hasDied(response)) return judgeException(circumstances);
  const { status, thrown } = response;
  const answer = { status, hasRetryAfter: hasRetryAfter(response), hasCredentials };
  const isPassedOn = isFromOtherService(thrown) || execution?.receivedStatuses?.has(status);
  return keepingReceipt((isPassedOn ? endingOfPassedOn : endingOf)(answer, rules), execution);
}

export function judgeException({ rules, execution }: Circumstances): Ending {
  return keepingReceipt(endingOfException(rules), execution);
}

/** An importer has had effects before its body broke, whatever the application says of its own failures. */
export function judgeBrokenUpload({ lapseMode, onFailure }: Rules): Ending {
  return lapseMode === "regrant" && onFailure !== "lapse" ? "failed" : "lapses";
}

/** Whether a response stands for an exception. One that became a 4xx, or a 503 of a limiter, is a framework's way to answer. */
export function hasDied(response: Judged): boolean {
  const { status, isFromError = false, thrown } = response;
  return isFromError && status >= 500 && !(status === 503 && hasRetryAfter(response) && !isFromOtherService(thrown));
}

/**
 * Whether an error has a response that was received, as those of stripe-node, axios, got, ky and the SDK of AWS do.
 * Limiters put headers on their errors too, but no `Date`. False proves nothing.
 */
function isFromOtherService(error: unknown): boolean {
  if (typeof error !== "object" || error === null) return false;
  const { headers, response, $metadata } = error as {
    headers?: { date?: unknown; get?: unknown };
    response?: { headers?: unknown };
    $metadata?: { httpStatusCode?: unknown };
  };
  const date = typeof headers?.get === "function" ? headers.get("date") : headers?.date;
  return Boolean(date || response?.headers || $metadata?.httpStatusCode);
}

function hasRetryAfter({ headers }: Judged): boolean {
  return headers.some(([name]) => name === "retry-after");
}

/** A stored failure would displace the response that is committed, and that the worker for receipts recovers. */
function keepingReceipt(ending: Ending, execution: Execution | undefined): Ending {
  return ending === "stored_failure" && execution?.hasReceipt ? "lapses" : ending;
}
