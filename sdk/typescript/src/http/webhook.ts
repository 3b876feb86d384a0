// The signatures of webhooks: Stripe, GitHub and Standard Webhooks. `key-source.ts` reads their ids.

import type { HeaderLines } from "../client/types.js";
import { base64, fromBase64, hex, utf8 } from "../platform/bytes.js";
import { hmacSha256 } from "../platform/sha256.js";
import { singleValueOf } from "./headers.js";
import type { Refusal } from "./refusals.js";
import { MAX_BODY_BYTES, type RuleOptions } from "./rules.js";

const SENDERS = ["stripe", "github", "standard"] as const;
/** How far the time of a signature may be from the clock, in either direction. */
const TOLERANCE_S = 300;
/** Longer than any of the senders delivers an event again. */
const RETENTION_MS = 31 * 24 * 3_600_000;

/** Who signs the deliveries of a webhook. */
export interface WebhookOptions {
  /** `standard` is any sender that follows Standard Webhooks, also with the headers of Svix. */
  sender: (typeof SENDERS)[number];
  /** As the sender shows them. A signature by any of them counts, so a secret can be rotated. */
  secrets: readonly string[];
}

/**
 * A webhook of any sender. The application checks the signature, and answers a wrong one with 401. The id of a delivery
 * is in `header`, or in the 1 to 8 `members` of its JSON body.
 */
export type UnverifiedWebhookOptions = {
  /** The first part of every key. Two receivers of the same events need different names. */
  receiver: string;
  sender?: never;
  secrets?: never;
} & ({ header: string; members?: never } | { members: readonly string[]; header?: never });

export interface Delivery {
  headers: HeaderLines;
  body: Uint8Array;
  /** `body` is only the beginning. */
  partial: boolean;
}

export class Webhook {
  readonly sender: WebhookOptions["sender"];
  readonly #secrets: Uint8Array[];

  /** Throws a `TypeError` if an option is invalid. */
  constructor({ sender, secrets }: WebhookOptions) {
    if (!SENDERS.includes(sender))
      throw new TypeError(`webhook.sender is ${sender}: write one of ${SENDERS.join(", ")}`);
    if (!Array.isArray(secrets) || secrets.length === 0 || secrets.some((text) => typeof text !== "string" || !text))
      throw new TypeError("webhook.secrets lacks a secret: pass a list of one or more texts that are not empty");
    this.sender = sender;
    this.#secrets = secrets.map(sender === "standard" ? standardSecret : utf8);
  }

  /** Returns the refusal of a delivery that the sender has not signed, or not just now. */
  verify({ headers, body, partial }: Delivery, nowUnixMs: number): Refusal | undefined {
    const refusal = (detail: string) => ({ code: "signature-invalid", detail }) as const;
    if (partial) return refusal(`the body is too long to be verified: send at most ${body.length} bytes`);
    const { prefix, time, signatures, encode } = claimsOf(this.sender, headers);
    const macs = this.#secrets.map((secret) => encode(hmacSha256(secret, utf8(prefix), body)));
    if (!macs.some((mac) => signatures.some((signature) => isSameInConstantTime(mac, signature))))
      return refusal("no signature of the delivery matches: check the secret, and that nothing changes the body");
    if (time === undefined) return undefined;
    if (/^\d+$/.test(time) && Math.abs(Math.floor(nowUnixMs / 1000) - Number(time)) <= TOLERANCE_S) return undefined;
    return refusal(`the signed time is over ${TOLERANCE_S} s from now: check the clock of the receiver`);
  }
}

/** The id has to come from the same set of headers as its signature. */
export function standardPrefix(headers: HeaderLines): "webhook" | "svix" {
  return singleValueOf(headers, "webhook-signature") ? "webhook" : "svix";
}

export function withWebhookDefaults(options: RuleOptions): RuleOptions {
  const { retentionMs = RETENTION_MS, maxRequestBytes = MAX_BODY_BYTES } = options;
  return { ...options, retentionMs, maxRequestBytes };
}

/** The signatures of a delivery, and what is signed before its body. GitHub signs no time. */
function claimsOf(sender: WebhookOptions["sender"], headers: HeaderLines) {
  const items = (name: string, separator: string, label: string) => {
    const all = singleValueOf(headers, name)
      .split(separator)
      .map((item) => item.trim());
    return all.filter((item) => item.startsWith(label)).map((item) => item.slice(label.length));
  };
  const hexItems = (name: string, label: string) => items(name, ",", label).map((item) => item.toLowerCase());
  switch (sender) {
    case "stripe": {
      const [time = ""] = items("stripe-signature", ",", "t=");
      return { prefix: `${time}.`, time, signatures: hexItems("stripe-signature", "v1="), encode: hex };
    }
    case "github":
      return { prefix: "", signatures: hexItems("x-hub-signature-256", "sha256="), encode: hex };
    case "standard": {
      const names = standardPrefix(headers);
      const id = singleValueOf(headers, `${names}-id`);
      const time = singleValueOf(headers, `${names}-timestamp`);
      const signatures = items(`${names}-signature`, " ", "v1,").map((item) => item.replace(/=?$/, "="));
      return { prefix: `${id}.${time}.`, time, signatures, encode: base64 };
    }
  }
}

function standardSecret(secret: string): Uint8Array {
  const encoded = secret.replace(/^whsec_/, "");
  if (/^(?:[A-Za-z0-9+/]{4})*[A-Za-z0-9+/]{2,4}={0,2}$/.test(encoded)) return fromBase64(encoded);
  throw new TypeError("a secret of the webhook is not base64: pass it as the sender shows it, whsec_…");
}

function isSameInConstantTime(expected: string, given: string): boolean {
  if (expected.length !== given.length) return false;
  let difference = 0;
  for (let at = 0; at < expected.length; at++) difference |= expected.charCodeAt(at) ^ given.charCodeAt(at);
  return difference === 0;
}
