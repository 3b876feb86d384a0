// Finds the key in a field of an HTML form, also in the beginning of a long one. It does not validate the form.

import { fromUtf8 } from "../platform/bytes.js";
import { type FoundKey, readKey } from "./admission.js";
import { valuesOf } from "./headers.js";
import { invalidKey, READ_FROM } from "./refusals.js";
import type { Delivery } from "./webhook.js";

export const FALLBACK_HEADER = "idempotency-key";

/** A request without the field may have its key in the usual header. */
export function readFormKey(field: string, { headers, body, partial }: Delivery): FoundKey {
  const type = valuesOf(headers, "content-type")[0]?.toLowerCase() ?? "";
  let value: string | undefined = "";
  if (type.startsWith("application/x-www-form-urlencoded")) value = inPairs(field, fromUtf8(body), partial);
  else if (type.startsWith("multipart/form-data")) value = inParts(field, fromUtf8(body));
  const found = readKey(value ? [[FALLBACK_HEADER, value]] : headers, FALLBACK_HEADER);
  const isUnknown = value === undefined && (partial || valuesOf(headers, "content-encoding").length > 0);
  if (found || !isUnknown) return found;
  return invalidKey(`${READ_FROM} the beginning of the form: send ${field} first, uncompressed`);
}

function inPairs(field: string, text: string, partial: boolean): string | undefined {
  const complete = text.split("&").slice(0, partial ? -1 : undefined);
  const named = (name: string) => complete.find((pair) => pair.startsWith(`${name}=`));
  // A body parser makes a list of a repeated field, whose first value `parsedBody` names `field[0]`.
  const pair = new URLSearchParams(named(field) ?? named(`${field}%5B0%5D`));
  return pair.get(field) ?? pair.get(`${field}[0]`) ?? undefined;
}

function inParts(field: string, text: string): string | undefined {
  const delimiter = text.split("\r\n").find((line) => line.startsWith("--")) ?? "--";
  const wanted = `content-disposition:form-data;name=${field.toLowerCase()}`;
  // What follows the last delimiter is the end of the form, or a part that was cut.
  for (const part of text.split(`\r\n${delimiter}`).slice(0, -1)) {
    const [head = ""] = part.split("\r\n\r\n", 1);
    if (head.replace(/[ "]/g, "").toLowerCase().split("\r\n").includes(wanted)) return part.slice(head.length + 4);
  }
  return undefined;
}
