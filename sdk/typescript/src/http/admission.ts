// Classifies a request by its headers and the endpoint's rules, before the store is called.

import type { HeaderLines } from "../client/types.js";
import { KeyError, keyFromHeader } from "../keys.js";
import { keyHeaderOf, valuesOf } from "./headers.js";
import { invalidKey, type Refusal } from "./refusals.js";
import type { Rules } from "./rules.js";

/** How far in the future `Repeatability-First-Sent` may be. Allows for wrong clocks and time zones. */
const MAX_AHEAD_MS = 24 * 3_600_000;

export interface RequestHead {
  method: string;
  headers: HeaderLines;
  isMethodProtected: boolean;
  nowUnixMs: number;
}

/** A key, and the value of its header as it was sent, which responses echo. */
export interface KeyHeader {
  key: string;
  line: string;
}

/** A key, the reason to refuse a request, or neither. */
export type FoundKey = KeyHeader | Refusal | undefined;

export function isSafeMethod(method: string): boolean {
  return ["GET", "HEAD", "OPTIONS", "TRACE"].includes(method);
}

/** Whether a request is a write with one of these headers. Its caller believes that it may retry, whatever the method is. */
export function isKeyedWrite(head: Pick<RequestHead, "method" | "headers">, keyHeaders: readonly string[]): boolean {
  return !isSafeMethod(head.method) && head.headers.some(([name]) => keyHeaders.includes(name));
}

/**
 * Returns the key to protect a request by, the reason to refuse it, or `undefined` if it passes. At the stage `observe`
 * the result is only counted.
 */
export function admit(head: RequestHead, rules: Rules): FoundKey {
  if (rules.stage === "off") return undefined;
  const name = keyHeaderOf(rules.profile);
  const isOasis = rules.profile === "oasis";
  if (!head.isMethodProtected && !isKeyedWrite(head, [name])) return undefined;
  const key = readKey(head.headers, name);
  if (key && "code" in key) return key;
  const refusal = isOasis ? checkFirstSent(head, key !== undefined, rules) : undefined;
  return refusal ?? key ?? (rules.stage === "optional" ? undefined : { code: "key-missing" });
}

export function readKey(headers: HeaderLines, name: string): FoundKey {
  const [line, ...more] = valuesOf(headers, name);
  if (line === undefined) return undefined;
  if (more.length > 0) return invalidKey(`${name} was sent ${more.length + 1} times: send one key with one request`);
  try {
    return { key: keyFromHeader(line), line };
  } catch (error) {
    if (error instanceof KeyError) return invalidKey(error.message);
    throw error;
  }
}

/** Parses an IMF-fixdate (RFC 9110 section 5.6.7), which is what `toUTCString` writes, except for a leap second. */
export function parseHttpDate(text: string): number | undefined {
  const plain = text.replace(/:60 GMT$/, ":59 GMT");
  const unixMs = Date.parse(plain);
  const isCanonical = plain.length === 29 && unixMs >= 0 && new Date(unixMs).toUTCString() === plain;
  return isCanonical ? unixMs + (plain === text ? 0 : 1000) : undefined;
}

function checkFirstSent({ headers, nowUnixMs }: RequestHead, hasKey: boolean, rules: Rules): Refusal | undefined {
  const [line, ...more] = valuesOf(headers, "repeatability-first-sent");
  if (line === undefined) {
    return hasKey ? invalidKey("repeatability-first-sent is missing: send it with the request's id") : undefined;
  }
  if (!hasKey) return invalidKey("repeatability-request-id is missing: send it with the time");
  if (more.length > 0) return invalidKey("repeatability-first-sent was sent more than once: send it once");
  const sentMs = parseHttpDate(line);
  if (sentMs === undefined)
    return invalidKey("repeatability-first-sent is not a date such as Sun, 06 Nov 1994 08:49:37 GMT");
  if (sentMs > nowUnixMs + MAX_AHEAD_MS) {
    return invalidKey("repeatability-first-sent is over 24 hours ahead: check the clock of the client");
  }
  return nowUnixMs - sentMs > rules.windowMs ? { code: "key-expired" } : undefined;
}
