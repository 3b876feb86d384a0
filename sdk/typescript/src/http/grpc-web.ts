// The status of a gRPC-Web response, and what it means for the key. Every such call has the HTTP status 200, so without
// this a failure would be stored as a success. sdk/conformance/vectors/grpc-web.json has the cases.

import type { HeaderLines } from "../client/types.js";
import { concat, fromBase64, fromUtf8 } from "../platform/bytes.js";
import { type Ending, endingOf, endingOfFailure } from "./ending.js";
import { valuesOf } from "./headers.js";
import type { Rules } from "./rules.js";

/** A replay cannot be decoded or judged without these. */
export const GRPC_HEADERS = ["grpc-status", "grpc-message", "grpc-status-details-bin", "grpc-encoding"];

const CONTENT_TYPE = /^application\/grpc-web(-text)?[ \t]*($|[+;])/i;
/** The flags of a frame, and its length. */
const PREFIX_BYTES = 5;
const IS_COMPRESSED = 0x01;
const IS_TRAILERS = 0x80;

const UNKNOWN = 2;
/** The HTTP status like which each code ends. */
export const STATUS_OF_CODE = [200, 500, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 415, 500, 503, 500, 401];
const PUSHBACK = "grpc-retry-pushback-ms";

/** How a call has ended. */
export interface CallStatus {
  code: number;
  /** The server invites the retry, as with `Retry-After`. */
  hasPushback: boolean;
  /** The response had a message before its status, so the handler has begun. */
  followsMessage: boolean;
}

export function isGrpcWeb({ status, headers }: { status: number; headers: HeaderLines }): boolean {
  return status === 200 && hasGrpcWebType(headers);
}

export function hasGrpcWebType(headers: HeaderLines): boolean {
  return CONTENT_TYPE.test(valuesOf(headers, "content-type")[0] ?? "");
}

export function statusInHeaders(headers: HeaderLines): CallStatus | undefined {
  const [value] = valuesOf(headers, "grpc-status");
  if (value === undefined) return undefined;
  return { code: codeOf(value), hasPushback: isPushback(valuesOf(headers, PUSHBACK)[0]), followsMessage: false };
}

/** Reads a whole body. One without a status has the code UNKNOWN, as for its caller. `undefined` if it is unreadable. */
export function statusInBody(headers: HeaderLines, body: Uint8Array): CallStatus | undefined {
  if (valuesOf(headers, "content-encoding").some((coding) => !/^(identity)?$/i.test(coding))) return undefined;
  const isText = CONTENT_TYPE.exec(valuesOf(headers, "content-type")[0] ?? "")?.[1] !== undefined;
  const frames = isText ? decodeText(fromUtf8(body)) : body;
  if (!frames) return undefined;
  const view = new DataView(frames.buffer, frames.byteOffset, frames.length);
  for (let at = 0; at + PREFIX_BYTES <= frames.length;) {
    const [flags, end] = [view.getUint8(at), at + PREFIX_BYTES + view.getUint32(at + 1)];
    if (end > frames.length) break;
    if (flags & IS_TRAILERS) {
      if (flags & IS_COMPRESSED) return undefined;
      const trailers = fromUtf8(frames.subarray(at + PREFIX_BYTES, end));
      const field = (name: string) => new RegExp(`(?:^|\n)${name}:(.*)`, "i").exec(trailers)?.[1];
      const hasPushback = isPushback(field(PUSHBACK) ?? valuesOf(headers, PUSHBACK)[0]);
      return { code: codeOf(field("grpc-status") ?? ""), hasPushback, followsMessage: at > 0 };
    }
    at = end;
  }
  return { code: UNKNOWN, hasPushback: false, followsMessage: false };
}

/** Lists of statuses are for HTTP, and do not apply. */
export function endingOfCall(call: CallStatus, hasCredentials: boolean, listing: Rules): Ending {
  const rules = { ...listing, statuses: undefined, webhook: undefined };
  const status = STATUS_OF_CODE[call.code] ?? 500;
  const ending = endingOf({ status, hasRetryAfter: call.hasPushback, hasCredentials }, rules);
  return call.followsMessage && (ending === "released" || ending === "refused") ? endingOfFailure(rules) : ending;
}

/** A negative number tells the client not to retry. */
function isPushback(value = ""): boolean {
  return /^\d+$/.test(value.trim());
}

function codeOf(value: string): number {
  return /^(\d|1[0-6])$/.test(value.trim()) ? Number(value) : UNKNOWN;
}

/** A server may encode each frame by itself, and a decoder would stop at the padding of the first. */
function decodeText(text: string): Uint8Array | undefined {
  const parts = text.split(/(?<==)(?!=)/);
  const isBase64 = (part: string) => part.length % 4 === 0 && /^[A-Za-z0-9+/]*={0,2}$/.test(part);
  return parts.every(isBase64) ? concat(parts.map(fromBase64)) : undefined;
}
