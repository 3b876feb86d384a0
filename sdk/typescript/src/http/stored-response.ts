// Encodes a response for the store, and decodes it again. An envelope has no fields for trailers, or for the fact that a
// body was not stored; they are headers whose names no header of the application can have.

import type { Envelope, EnvelopeInit, HeaderLines } from "../client/types.js";
import { headerLines } from "../client/wire.js";
import { EMPTY, toBytes } from "../platform/bytes.js";
import {
  fittingLines,
  isGrpcWeb,
  isHeaderName,
  isNeverStored,
  isOwnHeader,
  type Unavailable,
  valuesOf,
} from "./headers.js";
import type { Refusal } from "./refusals.js";
import { isCredential, type Rules, selectsHeader } from "./rules.js";

const TRAILER_PREFIX = "holdfast-trailer-";
const UNAVAILABLE = "holdfast-replay-unavailable";
const SHA256 = "holdfast-body-sha256";
const WITHHELD = "holdfast-withheld";
const OUTCOME = "holdfast-outcome";
/** Has the digest of the whole body of a request, of which the store has compared only the beginning. */
export const REQUEST_SHA256 = "holdfast-request-sha256";
/** A replay of gRPC-Web cannot be decoded without these. */
const GRPC_HEADERS = ["grpc-status", "grpc-message", "grpc-status-details-bin", "grpc-encoding"];

/** A response that is completely in memory. */
export interface WholeResponse extends Envelope {
  trailers?: HeaderLines;
}

export function encodeResponse({ status, headers, body, trailers = [] }: WholeResponse, rules: Rules): Envelope {
  // A body cannot be read without the first two.
  const needed = ["content-type", "content-encoding", ...(isGrpcWeb({ status, headers }) ? GRPC_HEADERS : [])];
  const isKept = ([name]: [string, string]) =>
    needed.includes(name) || (selectsHeader(rules, name) && !isNeverStored(name));
  const kept = trailers.filter(isKept).map(([name, value]): [string, string] => [TRAILER_PREFIX + name, value]);
  return { status, headers: [...headers.filter(isKept), ...kept], body };
}

/** The headers of a response that the store may read, and that are not among the `stored` ones. */
export function otherHeadersOf(headers: HeaderLines, stored: HeaderLines): HeaderLines {
  const isSent = (name: string) => !isCredential(name) && !isOwnHeader(name) && name !== "set-cookie2";
  return fittingLines(headers.filter(([name]) => isSent(name) && !stored.some(([other]) => other === name)));
}

/** Encodes the outcome of a response whose body is not stored. `sha256` is its digest, if all of it was read. */
export function encodeOutcome(status: number, reason: Unavailable, sha256?: string): Envelope {
  const headers: HeaderLines = [[UNAVAILABLE, reason]];
  if (sha256) headers.push([SHA256, sha256]);
  return { status, headers, body: EMPTY };
}

/** What an envelope says besides its response. */
export interface Annotations {
  /** The response is a failure, after which the work may have happened. */
  isOutcomeUnknown: boolean;
  requestSha256: string | undefined;
}

export function annotationsOf({ headers }: Envelope): Annotations {
  const isOutcomeUnknown = valuesOf(headers, OUTCOME)[0] === "unknown";
  return { isOutcomeUnknown, requestSha256: valuesOf(headers, REQUEST_SHA256)[0] };
}

/** Returns the response to replay, or the refusal in its place. Other clients may have stored any headers. */
export function decodeEnvelope({ status, headers, body }: Envelope): WholeResponse | Refusal {
  const invalid: Refusal = {
    code: "store-refused",
    detail: "the response that is stored for the key is not a valid http response",
  };
  if (status < 100 || status > 999) return invalid;
  const [reason] = valuesOf(headers, UNAVAILABLE);
  if (reason === "size-exceeded" || reason === "streaming") {
    const seal = valuesOf(headers, WITHHELD)[0] === "sealed" && { isSealed: true };
    return { code: "replay-unavailable", reason, status, sha256: valuesOf(headers, SHA256)[0], ...seal };
  }
  if (reason !== undefined) return invalid;
  const response: Required<WholeResponse> = { status, headers: [], body, trailers: [] };
  for (const [storedName, value] of headerLines(headers)) {
    const isTrailer = storedName.startsWith(TRAILER_PREFIX);
    const name = isTrailer ? storedName.slice(TRAILER_PREFIX.length) : storedName;
    if (isNeverStored(name)) continue;
    if (!isHeaderName(name) || /[^\t -~\x80-\xff]/.test(value)) return invalid;
    (isTrailer ? response.trailers : response.headers).push([name, value]);
  }
  return response;
}

/** Reads a response of the application into memory. */
export async function toEnvelope(response: Response | EnvelopeInit): Promise<Envelope> {
  const { status } = response;
  if (!Number.isInteger(status) || status < 200 || status > 599) {
    throw new TypeError(`the status is ${status}: return a Response, or an object with a status of 200 to 599`);
  }
  if (!("arrayBuffer" in response)) {
    return { status, headers: headerLines(response.headers), body: toBytes(response.body) };
  }
  return { status, headers: [...response.headers], body: new Uint8Array(await response.arrayBuffer()) };
}

/** Makes a `Response`. Some statuses may not have a body, not even an empty one. */
export function toResponse(
  { status, statusText = "", headers }: Omit<Envelope, "body"> & { statusText?: string },
  body: Uint8Array | ReadableStream<Uint8Array> | null,
): Response {
  const hasBody = status !== 204 && status !== 205 && status !== 304;
  return new Response(hasBody ? (body as BodyInit | null) : null, {
    status,
    statusText,
    headers: new Headers(headers),
  });
}
