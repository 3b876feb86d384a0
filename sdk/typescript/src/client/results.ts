// The result of a job as a response. One with a BigInt, a Map or a Set has a content type of its own, under which these
// are written as `{ $type, value }`. The format is stored, so it never changes.

import { valuesOf } from "../http/headers.js";
import { fromUtf8, utf8 } from "../platform/bytes.js";
import type { Envelope } from "./types.js";

const TYPED_JSON = "application/vnd.holdfast.javascript+json";

const UNFINISHED =
  "so its work is not done when it returns: consume or await that within the function, and return data";

/** Throws a `TypeError` for a generator function, whose call executes nothing. */
export function checkEager(work: unknown): void {
  if (/GeneratorFunction$/.test(Reflect.get(Object(work), Symbol.toStringTag) ?? ""))
    throw new TypeError(`the function is a generator, ${UNFINISHED}`);
}

/** Returns a result, or throws a `TypeError` if it has yet to do its work. Stored as `{}`, it would skip that for ever. */
export function checkFinished<Value>(result: Value): Value {
  const has = (value: unknown, name: string | symbol) => typeof Reflect.get(Object(value), name) === "function";
  const isIterator = has(result, "next") && (has(result, Symbol.iterator) || has(result, Symbol.asyncIterator));
  // A page of an API's results can be iterated too, and has its data.
  const isOnlyIterable = has(result, Symbol.asyncIterator) && Object.keys(Object(result)).length === 0;
  const isStream = has(result, "pipe") || has(result, "getReader");
  const hasPromises = Array.isArray(result) && result.some((item) => item instanceof Promise);
  if (!(isIterator || isOnlyIterable || isStream || hasPromises || typeof result === "function")) return result;
  throw new TypeError(`the result is a generator, a stream, a function or a list of promises, ${UNFINISHED}`);
}

/** Throws for a value that cannot be stored, such as a circular one. */
export function encodeResult(result: unknown): Envelope {
  const typed = typedJson(result);
  const body = utf8(typed ?? JSON.stringify(result) ?? "null");
  return { status: 200, headers: [["content-type", typed ? TYPED_JSON : "application/json"]], body };
}

/** Throws for a body that is not JSON. */
export function decodeResult<Value>({ headers, body }: Envelope): Value {
  return JSON.parse(fromUtf8(body), valuesOf(headers, "content-type")[0] === TYPED_JSON ? revive : undefined);
}

/** Returns `undefined` for a result that is left to plain JSON. */
function typedJson(result: unknown): string | undefined {
  let needsTypes = false;
  const tagged = ($type: string, value: unknown) => {
    needsTypes = true;
    return { $type, value };
  };
  try {
    const text = JSON.stringify(result, (_name, value) => {
      if (typeof value === "bigint") return tagged("bigint", `${value}`);
      if (value instanceof Map) return tagged("Map", [...value]);
      if (value instanceof Set) return tagged("Set", [...value]);
      return value?.$type === undefined ? value : { $type: "object", value: Object.entries(value) };
    });
    return needsTypes ? text : undefined;
  } catch {
    // A Map among the internals of an object may be circular, while its data is JSON.
    return undefined;
  }
}

function revive(_name: string, read: { $type?: string; value: never } | null): unknown {
  switch (read?.$type) {
    case "bigint":
      return BigInt(read.value);
    case "Map":
      return new Map(read.value);
    case "Set":
      return new Set(read.value);
    case "object":
      return Object.fromEntries(read.value);
    default:
      return read;
  }
}
