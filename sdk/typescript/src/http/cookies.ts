// Stores and replays the cookies of a response. They are credentials, so they are stored under a reserved name, which
// other readers of an envelope drop and the store hides from operators.

import type { HeaderLines } from "../client/types.js";
import { fromLatin1 } from "../platform/bytes.js";
import { sha256Hex } from "../platform/sha256.js";
import { valuesOf } from "./headers.js";

/** Request headers that usually identify a caller. */
const CREDENTIALS = ["authorization", "cookie", "x-api-key", "api-key"];
const COOKIE = "holdfast-cookie";
const OWNER = "holdfast-cookie-owner";

/** The lines of an envelope for the cookies of a response. `caller` is the id of an authenticated one. */
export function storedCookies(response: HeaderLines, key: string, request: HeaderLines, caller?: string): HeaderLines {
  const lines: HeaderLines = valuesOf(response, "set-cookie").map((value) => [COOKIE, value]);
  return lines.length > 0 ? [[OWNER, ownerOf(key, request, caller)], ...lines] : [];
}

/** The cookies of an envelope; `undefined` if this request may not have them. */
export function replayedCookies(
  stored: HeaderLines,
  key: string,
  request: HeaderLines,
  caller?: string,
): HeaderLines | undefined {
  const [owner] = valuesOf(stored, OWNER);
  if (owner === undefined) return [];
  // The first request may have had no named caller.
  const isOwner = owner === ownerOf(key, request, caller) || owner === ownerOf(key, request, undefined);
  return isOwner ? valuesOf(stored, COOKIE).map((value) => ["set-cookie", value]) : undefined;
}

/** Omits the cookies of earlier middleware, which sets them again for a replay. */
export function withoutCookies(headers: HeaderLines, earlier: readonly string[]): HeaderLines {
  return headers.filter(([name, value]) => name !== "set-cookie" || !earlier.includes(value));
}

/** Identifies the caller: by the scope in its key, by its id, or else by its credentials. */
function ownerOf(key: string, request: HeaderLines, caller: string | undefined): string {
  if (key.startsWith("hf1.@")) return sha256Hex(key);
  if (caller) return sha256Hex(`${key}\ncaller\n${caller}`);
  return sha256Hex(fromLatin1([key, ...CREDENTIALS.map((name) => valuesOf(request, name).join("; "))].join("\n")));
}
