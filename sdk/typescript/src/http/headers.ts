// What the protocol reads from requests and adds to responses. Names of header lines are in lower case throughout.

import type { HeaderLines } from "../client/types.js";
import { fromLatin1, fromUtf8, hex } from "../platform/bytes.js";
import { sha256 } from "../platform/sha256.js";
import { isSecretHeader } from "./sender.js";

/** Headers that belong to one connection, moment, caller or trace. */
const NEVER_STORED = new Set(
  `b3 connection content-length date keep-alive proxy-authenticate proxy-authorization proxy-connection server
  server-timing set-cookie set-cookie2 te traceparent tracestate trailer transfer-encoding uber-trace-id upgrade
  x-amzn-trace-id x-b3-flags x-b3-parentspanid x-b3-sampled x-b3-spanid x-b3-traceid
  x-cloud-trace-context x-correlation-id x-request-id`.split(/\s+/),
);
const OWN_PREFIX = /^(holdfast|idempotency|idempotent|repeatability)-/;
const GRPC_WEB_TYPE = /^application\/grpc-web(-text)?[ \t]*($|[+;])/i;
const SIGNATURE = /(^|[-_])(signature|sig|hmac)($|[-_])/;
/** Limits of a node for the headers of a message: lines, bytes of a name, bytes of all names and values. */
const MAX_LINES = 128;
const MAX_NAME_BYTES = 256;
const MAX_BYTES = 32 * 1024;

/** The value of `Idempotency-Status`. */
export type ResponseStatus = "executed" | "replayed" | "released" | "unknown" | "unrecorded" | "unprotected";

/** Why the body of a response is not stored. */
export type Unavailable = "size-exceeded" | "streaming";

/** Headers to set on a response, in place of those that it has; `undefined` removes one. */
export type Marks = Record<string, string | undefined>;

export function isNeverStored(name: string): boolean {
  return NEVER_STORED.has(name) || isOwnHeader(name);
}

/** Whether a header belongs to the protocol. */
export function isOwnHeader(name: string): boolean {
  return OWN_PREFIX.test(name);
}

/** Whether a response is that of a gRPC-Web call, whose own status is in its headers or its body. */
export function isGrpcWeb({ status, headers }: { status: number; headers: HeaderLines }): boolean {
  return status === 200 && hasGrpcWebType(headers);
}

export function hasGrpcWebType(headers: HeaderLines): boolean {
  return GRPC_WEB_TYPE.test(valuesOf(headers, "content-type")[0] ?? "");
}

/** Whether a text is a token of RFC 9110, as the name of a header is. */
export function isHeaderName(name: string): boolean {
  return /^[!#$%&'*+.^_`|~0-9A-Za-z-]+$/.test(name);
}

export function valuesOf(headers: HeaderLines, name: string): string[] {
  return headers.filter(([other]) => other === name).map(([, value]) => value);
}

/** The id under which the service probably logs a request. */
export function correlationIdOf(headers: HeaderLines): string | undefined {
  const first = (name: string) => headers.find((line) => line[0] === name)?.[1];
  const named = first("correlation-id") || first("x-correlation-id") || first("x-request-id");
  return named || first("traceparent")?.split("-")[1];
}

/** The value of a header that was sent once and is UTF-8; otherwise the empty text. */
export function singleValueOf(headers: HeaderLines, name: string): string {
  const [value = "", ...more] = valuesOf(headers, name);
  const text = fromUtf8(fromLatin1(value));
  return more.length === 0 && !text.includes("\ufffd") ? text : "";
}

export function keyHeaderOf(profile: string): string {
  return profile === "oasis" ? "repeatability-request-id" : "idempotency-key";
}

/**
 * The default name of an endpoint: method and path. A name that is too long or not printable ASCII is cut, and a digest
 * of the whole name makes it unique. Pass a route, such as `/orders/:id`, to name all of its paths alike.
 */
export function endpointName(method: string, path: string): string {
  const name = `${method} ${path}`;
  if (/^[ -~]{0,256}$/.test(name)) return name;
  return `${name.replace(/[^ -~]/gu, "?").slice(0, 180)}#${hex(sha256(name))}`;
}

/** The first word of `clientHeader`, or else of `User-Agent`, such as `acme-pay/2.3.1`; empty if there is none. */
export function productOf(headers: HeaderLines, clientHeader?: string): string {
  const firstWord = (name: string) => {
    const [line = ""] = valuesOf(headers, name);
    return /^[\t -~]*$/.test(line) ? (/[!-~]{1,64}/.exec(line)?.[0] ?? "") : "";
  };
  return (clientHeader && firstWord(clientHeader)) || firstWord("user-agent");
}

/**
 * The headers that the store may compare; `undefined` if they exceed the limits of a node.
 *
 * @param compared The headers that the policy compares. Secrets are sent only if it names them, or is unknown.
 */
export function describedHeaders(
  headers: HeaderLines,
  compared: readonly string[] | undefined,
): HeaderLines | undefined {
  const isWithheld = (name: string) => isSecretHeader(name) && compared?.includes(name) === false;
  return withinLimits(headers.filter(([name]) => !isNeverStored(name) && !isWithheld(name)));
}

/** The headers that the receiver of a webhook needs; `undefined` if they exceed the limits of a node. */
export function keptHeaders(headers: HeaderLines, host: string, idHeaders: readonly string[]): HeaderLines | undefined {
  const isKept = (name: string) => (isSecretHeader(name) ? SIGNATURE.test(name) : !isNeverStored(name));
  const lines = headers.filter(([name]) => name !== "host" && (idHeaders.includes(name) || isKept(name)));
  return withinLimits(host ? [["host", host], ...lines] : lines);
}

/** Leaves out the lines that exceed the limits of a node. */
export function fittingLines(lines: HeaderLines): HeaderLines {
  const fitting: HeaderLines = [];
  let bytes = 0;
  for (const [name, value] of lines) {
    const size = name.length + value.length;
    if (fitting.length === MAX_LINES || name.length > MAX_NAME_BYTES || bytes + size > MAX_BYTES) continue;
    fitting.push([name, value]);
    bytes += size;
  }
  return fitting;
}

function withinLimits(lines: HeaderLines): HeaderLines | undefined {
  return fittingLines(lines).length === lines.length ? lines : undefined;
}

/** What a response of the application says about its key. */
export interface MarkFacts {
  status: ResponseStatus;
  profile: string;
  /** The value of the key's header, as it was sent. */
  keyLine: string;
  /** Set if the key is completed. */
  expiresAt?: Date | undefined;
  epoch?: string | undefined;
  unavailable?: Unavailable | undefined;
  /** The response is a stored failure. */
  isOutcomeUnknown?: boolean | undefined;
}

/** The headers of a stored failure: the work may have happened, and every retry gets the same response. */
export const UNKNOWN_OUTCOME: Marks = { "idempotency-outcome": "unknown", "stripe-should-retry": "false" };
/** The header of a replayed 429. */
export const LIMITER_HINT: Marks = {
  "idempotency-hint": "a 429 is final for its key unless it has Retry-After: let the rate limiter send that header",
};

/** The headers that are added to a response of the application. They replace its own ones of the same names. */
export function marksOf({ status, profile, keyLine, ...facts }: MarkFacts): Marks {
  const { expiresAt, epoch, unavailable }: Partial<MarkFacts> = status === "unprotected" ? {} : facts;
  // `accepted` promises one execution, which holds only once the store has the outcome.
  const isRecorded = (status === "executed" || status === "replayed") && expiresAt !== undefined;
  return {
    ...(status === "unprotected" ? {} : { [keyHeaderOf(profile)]: keyLine }),
    "idempotency-status": status,
    "idempotency-expires": expiresAt?.toISOString().replace(/\.\d+Z$/, "Z"),
    "idempotent-replayed": status === "replayed" ? "true" : undefined,
    "idempotency-replay-unavailable": unavailable,
    "holdfast-epoch": epoch,
    "repeatability-result": profile === "oasis" && isRecorded ? "accepted" : undefined,
    ...(facts.isOutcomeUnknown && UNKNOWN_OUTCOME),
  };
}

export function withMarks(headers: HeaderLines, marks: Marks): HeaderLines {
  const added = Object.entries(marks).filter((line): line is [string, string] => line[1] !== undefined);
  return [...headers.filter(([name]) => !Object.hasOwn(marks, name)), ...added];
}
