// Finds the key of a request in its source. It buffers the body if that has the key or is signed, and verifies a webhook.

import { admit, type FoundKey, readKey } from "../http/admission.js";
import { keyHeaderOf } from "../http/headers.js";
import type { KeySource } from "../http/key-source.js";
import { READ_FROM, type Refusal } from "../http/refusals.js";
import { EMPTY } from "../platform/bytes.js";
import type { RequestContext } from "./request-context.js";

const UNREADABLE =
  "a body is too long, compressed or malformed, so its key cannot be read, and a protected " +
  "endpoint answers key-invalid: put a form's key field first, raise maxRequestBytes, or " +
  "exclude the paths of uploads from this key source. On an excluded path a key in the " +
  "body is ignored, so a retry runs again, without a flag: see docs/guides/keys.md#uploads";

export interface Identification {
  /** What the request has in the place of its key, for the traffic reports. */
  found?: FoundKey;
  /** The result of {@link admit}. */
  admitted?: FoundKey;
  /** Why a delivery is not known to be the sender's. It is refused at every stage. */
  unverified?: Refusal;
}

export async function identify(
  context: RequestContext,
  source: KeySource | undefined,
  isMethodProtected: boolean,
): Promise<Identification> {
  const { exchange, rules } = context;
  const { method, headers } = exchange;
  const head = { method, headers, isMethodProtected, nowUnixMs: Date.now() };
  if (!source) return { found: readKey(headers, keyHeaderOf(rules.profile)), admitted: admit(head, rules) };
  const { webhook, needsBody, place } = source;
  const isKeyUsed = isMethodProtected && rules.stage !== "off";
  const isRead = webhook !== undefined || (needsBody && isKeyUsed);
  const content = isRead
    ? (context.checkBody({ needsRaw: webhook !== undefined }) ?? (await context.bufferBody()))
    : { body: EMPTY, partial: false };
  if ("code" in content) return webhook ? { unverified: content } : { admitted: content };
  const request = { headers, ...content, isRebuilt: exchange.isBodyRebuilt() };
  const unverified = webhook?.verify(request, head.nowUnixMs);
  if (unverified) return { unverified };
  const found = source.read(request);
  if (!isKeyUsed) return { found, admitted: admit(head, rules) };
  // Otherwise only the client would learn that a key source covers an upload.
  if (found && "code" in found && found.code === "key-invalid" && found.detail.startsWith(READ_FROM))
    context.shared.warnOnce(UNREADABLE, { endpoint: context.endpoint });
  const mayPass = rules.webhook ? !found && source.hasNoEvent?.(request) : rules.stage === "optional";
  return { found, admitted: found ?? (mayPass ? undefined : { code: "key-missing", place }) };
}
