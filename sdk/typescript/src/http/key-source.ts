// Where a request has its key, if not in the header of its profile: in another header, in its body, or in a webhook's id.

import { keyFromParts } from "../keys.js";
import { type FoundKey, readKey } from "./admission.js";
import { FALLBACK_HEADER, readFormKey } from "./form-key.js";
import { isHeaderName, singleValueOf } from "./headers.js";
import { isPointer, leadsIntoEmptyArray, readMembers } from "./json-members.js";
import { CHANGES_KEYS } from "./key-advice.js";
import { invalidKey, READ_FROM } from "./refusals.js";
import {
  type Delivery,
  standardPrefix,
  type UnverifiedWebhookOptions,
  Webhook,
  type WebhookOptions,
} from "./webhook.js";

const MAX_MEMBERS = 8;
const ID_PLACE = "the id of the delivery";

/** A header, a field of a form, or a name for the operation with 1 to 8 JSON Pointers into the body, such as `/id`. */
export type KeyOptions =
  | { header: string; field?: never; name?: never; members?: never }
  | { field: string; header?: never; name?: never; members?: never }
  | { name: string; members: readonly string[]; header?: never; field?: never };

export interface SourceRequest extends Delivery {
  /** `body` was written from a parsed value. */
  isRebuilt: boolean;
}

export interface KeySource {
  /** Where the key belongs, for the caller of a request without one. */
  place: string;
  needsBody: boolean;
  /** The headers in which the key may be. */
  headers: readonly string[];
  /** Only if the middleware verifies the signature. */
  webhook?: Webhook;
  read(request: SourceRequest): FoundKey;
  /** Whether a delivery without an id has no event at all. */
  hasNoEvent?(request: SourceRequest): boolean;
}

/** `undefined` stands for the header of the profile. Throws a `TypeError` if an option is invalid. */
export function keySourceOf(
  key: KeyOptions | undefined,
  webhook: WebhookOptions | UnverifiedWebhookOptions | undefined,
): KeySource | undefined {
  if (key === undefined) {
    if (webhook === undefined) return undefined;
    return "receiver" in webhook ? fromUnverified(webhook) : fromWebhook(new Webhook(webhook));
  }
  if (webhook !== undefined)
    throw new TypeError(
      `both key and webhook are set: omit key, the id of a delivery is its key. That ${CHANGES_KEYS}`,
    );
  const { header, field, name, members } = key;
  if (field !== undefined && (header || name || members)) throw new TypeError("key has more than field: pass it alone");
  if (typeof field === "string") return fromForm(field);
  if (typeof header === "string" && !name && !members) return fromHeader(header.toLowerCase());
  if (header === undefined && typeof name === "string" && name && Array.isArray(members))
    return fromBody(name, members);
  throw new TypeError('key is not valid: pass { header: "x-order-id" } or { name: "order", members: ["/id"] }');
}

function fromHeader(name: string): KeySource {
  if (!isHeaderName(name)) throw new TypeError(`"${name}" is not a header name: write one such as x-order-id`);
  return {
    place: `the header ${name}`,
    needsBody: false,
    headers: [name],
    read: ({ headers }) => readKey(headers, name),
  };
}

function fromForm(field: string): KeySource {
  if (!/^[\w.-]+$/.test(field))
    throw new TypeError(`"${field}" is not a field name: write one such as idempotency_key`);
  return {
    place: `the field ${field} of the form`,
    needsBody: true,
    headers: [FALLBACK_HEADER],
    read: (request) => readFormKey(field, request),
  };
}

function fromBody(name: string, members: readonly string[]): KeySource {
  if (members.length < 1 || members.length > MAX_MEMBERS)
    throw new TypeError(`key.members has ${members.length} pointers: pass 1 to ${MAX_MEMBERS}`);
  for (const member of members)
    if (!isPointer(member)) throw new TypeError(`"${member}" is not a JSON Pointer: write one such as /order/id`);
  const read = ({ body, partial, isRebuilt }: SourceRequest) => {
    if (partial) return invalidKey(`${READ_FROM} the body: send at most ${body.length} bytes`);
    const values = readMembers(body, members, isRebuilt);
    return Array.isArray(values) ? bareKey(name, values) : values;
  };
  const hasNoEvent = ({ body }: SourceRequest) => leadsIntoEmptyArray(body, members);
  return { place: `${members.join(", ")} of the JSON body`, needsBody: true, headers: [], read, hasNoEvent };
}

function fromWebhook(webhook: Webhook): KeySource {
  const { sender } = webhook;
  const source = { place: ID_PLACE, needsBody: true, webhook };
  if (sender === "stripe") return { ...fromBody(sender, ["/id"]), ...source };
  const read = ({ headers }: SourceRequest) => {
    const id = singleValueOf(headers, sender === "github" ? "x-github-delivery" : `${standardPrefix(headers)}-id`);
    return id ? bareKey(sender, [id]) : undefined;
  };
  return { ...source, headers: sender === "github" ? ["x-github-delivery"] : ["webhook-id", "svix-id"], read };
}

function fromUnverified({ receiver, header, members, sender, secrets }: UnverifiedWebhookOptions): KeySource {
  if (sender !== undefined || secrets !== undefined)
    throw new TypeError("a webhook with a receiver is not verified: omit receiver, or sender and secrets");
  const hasReceiver = typeof receiver === "string" && receiver !== "";
  if (hasReceiver && header === undefined && Array.isArray(members))
    return { ...fromBody(receiver, members), place: ID_PLACE };
  if (!hasReceiver || members !== undefined || typeof header !== "string" || !isHeaderName(header))
    throw new TypeError('webhook is not valid: pass { receiver: "shop" } with header: "x-id" or members: ["/id"]');
  const read = ({ headers }: SourceRequest) => {
    const id = singleValueOf(headers, header.toLowerCase());
    return id ? bareKey(receiver, [id]) : undefined;
  };
  return { place: ID_PLACE, needsBody: false, headers: [header.toLowerCase()], read };
}

function bareKey(name: string, values: string[]): FoundKey {
  const key = keyFromParts(name, ...values);
  return { key, line: key };
}
