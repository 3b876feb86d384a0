// Reads the parts of a key from a JSON body, by JSON Pointers (RFC 6901).

import { isWellFormed } from "../platform/bytes.js";
import { invalidKey, READ_FROM, type Refusal } from "./refusals.js";

const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;
/** It skips one byte order mark. */
const decoder = new TextDecoder("utf-8", { fatal: true });

export function isPointer(text: unknown): boolean {
  return typeof text === "string" && text.startsWith("/") && !/~(?![01])/.test(text);
}

/**
 * Returns the value of each pointer as text, or `undefined` if the body has no key.
 *
 * @param isRebuilt The body was written from a parsed value, in which large integers are rounded.
 */
export function readMembers(
  body: Uint8Array,
  pointers: readonly string[],
  isRebuilt: boolean,
): string[] | Refusal | undefined {
  if (body.length === 0) return undefined;
  const root = parse(body, isRebuilt);
  if (root === undefined) return invalidKey(`${READ_FROM} the body: send uncompressed JSON`);
  const values: string[] = [];
  for (const pointer of pointers) {
    const value = pointer.split("/").slice(1).reduce(memberOf, root);
    if (value === undefined || value === null || value === "") return undefined;
    if (typeof value !== "string" || !isWellFormed(value))
      return invalidKey(`${pointer} is part of the key: send a string or a ${isRebuilt ? 53 : 64}-bit integer`);
    values.push(value);
  }
  return values;
}

/** Whether a pointer leads into an empty array, such as the list of events with which a sender tests an address. */
export function leadsIntoEmptyArray(body: Uint8Array, pointers: readonly string[]): boolean {
  const root = parse(body, false);
  return pointers.some((pointer) => {
    let parent = root;
    for (const token of pointer.split("/").slice(1)) {
      if (Array.isArray(parent) && parent.length === 0) return true;
      parent = memberOf(parent, token);
    }
    return false;
  });
}

/** `JSON.parse` rounds numbers, so those that may be part of a key are made strings first. */
function parse(body: Uint8Array, isRebuilt: boolean): unknown {
  try {
    const text = decoder.decode(body);
    // The quotes would make `{1:2}` valid.
    JSON.parse(text);
    return JSON.parse(text.replace(STRING_OR_NUMBER, (token) => (isExact(token, isRebuilt) ? `"${token}"` : token)));
  } catch {
    return undefined;
  }
}

function isExact(token: string, isRebuilt: boolean): boolean {
  if (!/^(?:0|-?[1-9]\d{0,19})$/.test(token)) return false;
  if (Number.isSafeInteger(Number(token))) return true;
  return !isRebuilt && BigInt(token) >= -(2n ** 63n) && BigInt(token) < 2n ** 64n;
}

function memberOf(parent: unknown, token: string): unknown {
  if (typeof parent !== "object" || parent === null) return undefined;
  const member = Object.getOwnPropertyDescriptor(parent, token.replaceAll("~1", "/").replaceAll("~0", "~"));
  // The `length` of an array is not enumerable.
  return member?.enumerable ? member.value : undefined;
}
