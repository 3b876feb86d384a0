// Errors of calls, and whether a failed call may have changed anything.

import { brand } from "../platform/brand.js";

const FOREIGN_RETRY_AFTER_MS = 1000;
/** Alerts of a node that refuses the client's certificate. In TLS 1.3 they arrive after the client's handshake. */
export const CERTIFICATE_REFUSED = /^ERR_SSL_.*ALERT_(.*CERTIFICATE.*|UNKNOWN_CA|ACCESS_DENIED|DECRYPT_ERROR)$/;

/** The facts of a failure. */
export interface Failure {
  code: string;
  message: string;
  definite: boolean;
  retryAfterMs?: number | undefined;
  cause?: unknown;
}

/** A call has no outcome, after all permitted resends. */
export class HoldfastError extends Error {
  override readonly name = "HoldfastError";
  /**
   * The stable code: that of a node, or `unreachable`, `connection-lost`, `deadline-passed`, `status-foreign`,
   * `grant-late`, `answer-unknown`, `client-overloaded` or `client-closed`.
   */
  readonly code: string;
  /** Nothing was changed, and nothing will be. If it is false, keep the key: another key is another operation. */
  readonly definite: boolean;
  /** When a retry may succeed; `undefined` if it cannot. */
  readonly retryAfterMs: number | undefined;

  constructor({ code, message, definite, retryAfterMs, cause }: Failure) {
    super(`${code}: ${message}`, cause === undefined ? undefined : { cause });
    this.code = code;
    this.definite = definite;
    this.retryAfterMs = retryAfterMs;
  }
}
brand(HoldfastError, "HoldfastError");

/** The failure of one send. */
export interface SendFailure extends Failure {
  /** The node is unreachable or does not respond. */
  unresponsive?: boolean;
  /** The address of the partition's leader, if the failure names one. */
  leader?: string | undefined;
  /** When the send got its place; for one that got none, since when it has heard nothing of the node. */
  sentAt?: number;
  /** The client's queue has refused a new request. Its caller would have left before it got through a second one. */
  isFinal?: boolean;
  /** Something else has answered in the store's place. It may be a sidecar that is starting, so a later call can succeed. */
  isForeign?: boolean;
  /** Its session has received nothing in the second half of the send, whatever other connections have. */
  isConnectionSilent?: boolean;
  /** The node has refused the credentials with which a session was opened. */
  isOfSession?: boolean;
}

/** The error of a call whose last send has failed in this way. */
export function errorOfFailure(failure: SendFailure): HoldfastError {
  return new HoldfastError(failure.isForeign ? { ...failure, retryAfterMs: FOREIGN_RETRY_AFTER_MS } : failure);
}

/** A failure of the connection, not of the call: another node may take it at once. */
export function connectionFailure(code: string, definite: boolean, message: string, cause?: unknown): SendFailure {
  return { code, message, definite, retryAfterMs: 0, unresponsive: true, cause };
}

export function timeoutFailure(origin: string, limitMs: number, definite: boolean): SendFailure {
  return connectionFailure("deadline-passed", definite, `${origin} did not respond in ${Math.ceil(limitMs)} ms`);
}

/** An overload that the client has found. Its pause is the one that a node requests. */
export function overloadFailure(origin: string, detail: string, definite: boolean): SendFailure {
  const message = `${origin} is behind, and answers other calls (${detail})`;
  return { code: "overloaded", message, definite, retryAfterMs: 200 };
}

/** Whether a send has failed before it reached the node. */
export function gotNoConnection(failure: SendFailure): boolean {
  return !!failure.unresponsive && failure.definite && !isAccessDenied(failure);
}

/** Whether a node has failed the send, or has answered others in its place. */
export function isFromNode({ unresponsive, code }: SendFailure): boolean {
  return !unresponsive && code !== "status-foreign" && !code.startsWith("client-");
}

/** Whether a node says that it has done nothing because it cannot work now, and not because of its load. */
export function isUnavailable(failure: SendFailure): boolean {
  return isFromNode(failure) && failure.definite && failure.code === "store-unavailable";
}

export const UNKNOWN_ANSWER: Failure = {
  code: "answer-unknown",
  message: "the response has an outcome that this client version does not know: update it",
  definite: false,
};

/** Whether the store works, and only other credentials help. */
export function isAccessDenied(error: Failure): boolean {
  return error.code === "unauthenticated" || error.code === "forbidden";
}

/** Statuses with which a proxy refuses a request without forwarding it. */
const REFUSED_OUTRIGHT = [400, 401, 403, 404, 405, 413, 415, 501];

/** Interprets a response that is no outcome. Only a problem of a node can say that a call was not executed. */
export function failureOfResponse(
  status: number,
  body: unknown,
  header: (name: string) => string | undefined,
): SendFailure {
  const { code, detail, definite, retryable, retry_after_ms } = (body ?? {}) as Record<string, unknown>;
  if (typeof code === "string" && typeof definite === "boolean") {
    const retryAfterMs = typeof retry_after_ms === "number" ? retry_after_ms : 0;
    const failure: SendFailure = { code, message: String(detail), definite, leader: header("holdfast-leader") };
    return retryable === true ? { ...failure, retryAfterMs } : failure;
  }
  const message = `status ${status} is not from a node of the store: check the address, and proxies on the way`;
  if (REFUSED_OUTRIGHT.includes(status)) return { code: "status-foreign", message, definite: true, isForeign: true };
  // With a 5xx a proxy says that it cannot reach the store, which is an outage like any other.
  return { ...connectionFailure("status-foreign", false, message), isForeign: status < 500 };
}
