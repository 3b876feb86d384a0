// The status of a gRPC-Web response, and what it means for the key. Every such call has the HTTP status 200, so without
// this a failure would be stored as a success. sdk/conformance/vectors/grpc-web.json has the cases.

import type { HeaderLines } from "../client/types.js";
import { concat, fromBase64, fromUtf8 } from "../platform/bytes.js";
import { valuesOf } from "./headers.js";
import { type Ending, endingOfUnknownEffect, type Rules } from "./rules.js";

/** A replay cannot be decoded or judged without these. */
export const GRPC_HEADERS = ["grpc-status", "grpc-message", "grpc-status-details-bin", "grpc-encoding"];

const CONTENT_TYPE = /^application\/grpc-web(-text)?[ \t]*($|[+;])/i;
/** The flags of a frame, and its length. */
const PREFIX_BYTES = 5;
const IS_COMPRESSED = 0x01;
const IS_TRAILERS = 0x80;

const UNKNOWN = 2;
/** OK, INVALID_ARGUMENT, NOT_FOUND, ALREADY_EXISTS, FAILED_PRECONDITION, OUT_OF_RANGE. */
const OUTCOMES = [0, 3, 5, 6, 9, 11];
/** PERMISSION_DENIED, UNIMPLEMENTED, UNAUTHENTICATED. */
const REFUSALS = [7, 12, 16];

export function isGrpcWeb({ status, headers }: { status: number; headers: HeaderLines }): boolean {
  return status === 200 && hasGrpcWebType(headers);
}

export function hasGrpcWebType(headers: HeaderLines): boolean {
  return CONTENT_TYPE.test(valuesOf(headers, "content-type")[0] ?? "");
}

export function statusInHeaders(headers: HeaderLines): number | undefined {
  const [value] = valuesOf(headers, "grpc-status");
  return value === undefined ? undefined : codeOf(value);
}

/** Reads a whole body. One without a status has the code UNKNOWN, as for its caller. `undefined` if it is unreadable. */
export function statusInBody(headers: HeaderLines, body: Uint8Array): number | undefined {
  if (valuesOf(headers, "content-encoding").some((coding) => !/^(identity)?$/i.test(coding))) return undefined;
  const isText = CONTENT_TYPE.exec(valuesOf(headers, "content-type")[0] ?? "")?.[1] !== undefined;
  const frames = isText ? decodeText(fromUtf8(body)) : body;
  if (!frames) return undefined;
  const view = new DataView(frames.buffer, frames.byteOffset, frames.length);
  for (let at = 0; at + PREFIX_BYTES <= frames.length; ) {
    const [flags, end] = [view.getUint8(at), at + PREFIX_BYTES + view.getUint32(at + 1)];
    if (end > frames.length) break;
    if (flags & IS_TRAILERS) {
      if (flags & IS_COMPRESSED) return undefined;
      const trailers = fromUtf8(frames.subarray(at + PREFIX_BYTES, end));
      const [, value = ""] = /(?:^|\n)grpc-status:(.*)/i.exec(trailers) ?? [];
      return codeOf(value);
    }
    at = end;
  }
  return UNKNOWN;
}

/** No code releases the key: 0.7.0 stored every such response, so handlers may return any after an effect. */
export function endingOfCall(code: number, rules: Rules): Ending {
  // Under `hold` a failure needs a person, and any caller without credentials could cause a refusal.
  const isStored = REFUSALS.includes(code)
    ? rules.onLapse !== "regrant"
    : OUTCOMES.includes(code) || rules.profile === "stripe";
  return isStored ? { disposition: "stored", hasFailed: false } : endingOfUnknownEffect(rules);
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
