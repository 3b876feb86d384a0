// The parts of a job's input that JSON omits, such as the entries of a Map. The fingerprint is that of the JSON in all
// versions, which may share a key. So a digest of these parts is stored with the result, and compared at a replay.

import { hex } from "../platform/bytes.js";
import { sha256 } from "../platform/sha256.js";

export const OMITTED_HEADER = "omitted-arguments-sha256";
/** A Map may lead to a graph of objects, whose paths are too many to visit. */
const MAX_OMITTED_VALUES = 200_000;
const SET_PAYLOAD =
  "so a job with other values would get this one's result: set payload to the values that identify the work. " +
  "Earlier keys then get a mismatch, and must not be sent again under new keys: " +
  "see docs/guides/keys.md#change-the-identity-of-keys";
/** The use of a private field, as it is written or as TypeScript, esbuild and Babel compile it. */
const PRIVATE_FIELD = /\.#[\w$]+(?![\w$(])|_classPrivateField(Get|Set)|__private(Get|Set)\b/;

/** Whether the class of a prototype, or one that it extends, has private fields. */
const privateFields = new WeakMap<object, boolean>();

/**
 * Returns `undefined` if JSON omits nothing.
 *
 * @throws {TypeError} If a part of the input cannot be read.
 */
export function digestOfOmitted(input: unknown): string | undefined {
  const parts: string[] = [];
  let omittedValues = 0;
  const ancestors = new Set<object>();
  /** Returns the texts of all values within `given`, if it is omitted. Otherwise adds its omitted parts to `parts`. */
  const visit = (given: unknown, path: string, isOmitted: boolean): string => {
    if (isOmitted && ++omittedValues > MAX_OMITTED_VALUES)
      throw new TypeError(`the arguments have over ${MAX_OMITTED_VALUES} values that JSON omits, ${SET_PAYLOAD}`);
    const value = hasToJson(given) ? given.toJSON("") : given;
    if (typeof value === "bigint") return `${value}n`;
    if (typeof value !== "object" || value === null) return isOmitted ? (JSON.stringify(value) ?? "") : "";
    if (ancestors.has(value)) return "circular";
    ancestors.add(value);
    const items = itemsOf(value);
    const members = Object.entries(value).filter(([, member]) => member !== undefined && typeof member !== "function");
    if (!items && hidesData(value))
      throw new TypeError(
        `an argument of the class ${value.constructor?.name} has data that JSON does not show, ${SET_PAYLOAD}`,
      );
    const texts = items
      ? items.map((item) => visit(item, path, true))
      : members.map(([name, member]) => `${JSON.stringify(name)}:${visit(member, `${path}/${name}`, isOmitted)}`);
    ancestors.delete(value);
    if (isOmitted) return `{${texts.sort()}}`;
    if (items) parts.push(`${JSON.stringify(path)}:{${texts.sort()}}`);
    return "";
  };
  visit(input, "", false);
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

function hidesData(value: object): boolean {
  const prototype = Object.getPrototypeOf(value);
  if (!prototype || !Object.getPrototypeOf(prototype) || Array.isArray(value)) return false;
  if (hasPrivateFields(prototype)) return true;
  // Without members, a class that has neither methods nor getters has nothing to hide, and neither has an empty array.
  const isBare = Reflect.ownKeys(value).length === 0 && Reflect.ownKeys(prototype).length === 1;
  const isEmpty = isBare && !Object.getPrototypeOf(Object.getPrototypeOf(prototype));
  return Object.keys(value).length === 0 && !isEmpty && !(ArrayBuffer.isView(value) && value.byteLength === 0);
}

function hasPrivateFields(prototype: object | null): boolean {
  if (!prototype) return false;
  const has =
    privateFields.get(prototype) ??
    (PRIVATE_FIELD.test(`${prototype.constructor}`) || hasPrivateFields(Object.getPrototypeOf(prototype)));
  privateFields.set(prototype, has);
  return has;
}
