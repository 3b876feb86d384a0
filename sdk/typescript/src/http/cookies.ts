// Stores and replays the cookies of a response. They are credentials, so they are stored under a reserved name, which
// other readers of an envelope drop and the store hides from operators.

import type { HeaderLines } from "../client/types.js";
import { hex } from "../platform/bytes.js";
import { sha256 } from "../platform/sha256.js";
import { valuesOf } from "./headers.js";

/** Request headers that usually identify a caller. */
const CREDENTIALS = ["authorization", "cookie", "x-api-key", "api-key"];
const COOKIE = "holdfast-cookie";
const OWNER = "holdfast-cookie-owner";

/** The lines of an envelope for the cookies of a response. */
export function storedCookies(response: HeaderLines, key: string, request: HeaderLines): HeaderLines {
  const lines: HeaderLines = valuesOf(response, "set-cookie").map((value) => [COOKIE, value]);
  return lines.length > 0 ? [[OWNER, ownerOf(key, request)], ...lines] : [];
}

/** The cookies of an envelope; `undefined` if this request may not have them. */
export function replayedCookies(stored: HeaderLines, key: string, request: HeaderLines): HeaderLines | undefined {
  const [owner] = valuesOf(stored, OWNER);
  if (owner === undefined) return [];
  return owner === ownerOf(key, request) ? valuesOf(stored, COOKIE).map((value) => ["set-cookie", value]) : undefined;
}

/** Omits the cookies of earlier middleware, which sets them again for a replay. */
export function withoutCookies(headers: HeaderLines, earlier: readonly string[]): HeaderLines {
  return headers.filter(([name, value]) => name !== "set-cookie" || !earlier.includes(value));
}

/** Identifies the caller: by the scope in its key, or else by its credentials. */
function ownerOf(key: string, request: HeaderLines): string {
  const values = key.startsWith("hf1.@") ? [] : CREDENTIALS.map((name) => valuesOf(request, name).join("; "));
  return hex(sha256(Uint8Array.from([key, ...values].join("\n"), (character) => character.charCodeAt(0))));
}
