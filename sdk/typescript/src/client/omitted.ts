// The parts of a job's input that JSON omits, such as the entries of a Map. The fingerprint is that of the JSON in all
// versions, which may share a key. So a digest of these parts is stored with the result, and compared at a replay.

import type { Log } from "../log.js";
import { hex } from "../platform/bytes.js";
import { sha256 } from "../platform/sha256.js";

export const OMITTED_HEADER = "omitted-arguments-sha256";
/** A Map may lead to a graph of objects, whose paths are too many to visit. */
const MAX_OMITTED_VALUES = 200_000;
const EARLIER_KEYS =
  "Earlier keys then get a mismatch, and must not be sent again under new keys: " +
  "see docs/guides/keys.md#change-the-identity-of-keys";

/** The prototypes that were logged. */
const reported = new WeakSet<object>();

/** Returns `undefined` if JSON omits nothing that can be read. Logs each class whose content cannot be read, once. */
export function digestOfOmitted(input: unknown, log: Log): string | undefined {
  const parts: string[] = [];
  let omittedValues = 0;
  const ancestors = new Set<object>();
  /** Returns the texts of all values within `given`, if it is omitted. Otherwise adds its omitted parts to `parts`. */
  const visit = (given: unknown, path: string, isOmitted: boolean): string => {
    if (isOmitted && ++omittedValues > MAX_OMITTED_VALUES) throw new RangeError(`over ${MAX_OMITTED_VALUES} values`);
    const value = hasToJson(given) ? given.toJSON("") : given;
    if (typeof value === "bigint") return `${value}n`;
    if (typeof value !== "object" || value === null) return isOmitted ? (JSON.stringify(value) ?? "") : "";
    if (ancestors.has(value)) return "circular";
    ancestors.add(value);
    const items = itemsOf(value);
    const members = Object.entries(value).filter(([, member]) => member !== undefined && typeof member !== "function");
    if (!items && members.length === 0) reportOpaque(value, log);
    const texts = items
      ? items.map((item) => visit(item, path, true))
      : members.map(([name, member]) => `${JSON.stringify(name)}:${visit(member, `${path}/${name}`, isOmitted)}`);
    ancestors.delete(value);
    if (isOmitted) return `{${texts.sort()}}`;
    if (items) parts.push(`${JSON.stringify(path)}:{${texts.sort()}}`);
    return "";
  };
  try {
    visit(input, "", false);
  } catch (error) {
    log(`what JSON omits of the arguments is not compared: set payload. ${EARLIER_KEYS}`, { error: `${error}` });
    return undefined;
  }
  return parts.length > 0 ? hex(sha256(parts.sort().join())) : undefined;
}

function hasToJson(value: unknown): value is { toJSON(name: string): unknown } {
  return typeof (value as { toJSON?: unknown } | undefined)?.toJSON === "function";
}

/** The content of an object that JSON writes as `{}`. Its order is not compared. */
function itemsOf(value: object): unknown[] | undefined {
  if (value instanceof Map || value instanceof Set || value instanceof URLSearchParams) return [...value];
  // The first use of the name `FormData` makes Node.js load its whole `fetch`.
  if (Reflect.get(value, Symbol.toStringTag) === "FormData") return [...(value as FormData)];
  if (value instanceof ArrayBuffer) return [hex(sha256(new Uint8Array(value)))];
  return value instanceof RegExp ? [`${value}`] : undefined;
}

function reportOpaque(value: object, log: Log): void {
  const prototype = Object.getPrototypeOf(value);
  if (!prototype || !Object.getPrototypeOf(prototype) || Array.isArray(value) || reported.has(prototype)) return;
  reported.add(prototype);
  log(`an argument shows no data, and is not compared: give it toJSON, or set payload. ${EARLIER_KEYS}`, {
    type: prototype.constructor?.name,
  });
}
