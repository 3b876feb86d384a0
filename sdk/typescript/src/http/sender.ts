// What a request shows of its sender: its host name, and a digest of each header and cookie. The store decides which of
// them identify a caller. sdk/conformance/vectors/callers.json has cases.

import type { HeaderLines, Sender } from "../client/types.js";
import { fromLatin1, utf8 } from "../platform/bytes.js";
import { sha256Hex } from "../platform/sha256.js";

/** The values of headers and cookies, by the names that the store gets. */
export type Fields = Map<string, string[]>;

/** The name of a cookie's field begins with this. */
export const COOKIE = "cookie:";
/** A node refuses a sender with more. */
export const MAX_FIELDS = 256;
const MAX_NAMED_COOKIES = 128;
const MAX_NAME_BYTES = 128;
const MAX_HOST_BYTES = 255;
const FIELD_DIGEST_BYTES = 8;
const JOINT_DIGEST_BYTES = 12;
/** Callers choose the names, so the cache has a limit. */
const MAX_CACHED_NAMES = 1024;

const wordsOf = (text: string) => new Set(text.split(/\s+/));
/** The store ignores these headers, so their digests would only cost time. */
const OMITTED = wordsOf(`accept accept-charset accept-encoding accept-language cache-control connection
  content-encoding content-length content-type date expect forwarded host keep-alive origin pragma priority referer te
  traceparent tracestate transfer-encoding user-agent via x-forwarded-for x-forwarded-host x-forwarded-port
  x-forwarded-proto x-real-ip x-request-id`);
const OMITTED_BEGINNING = /^(x-)?(holdfast-|idempotency-|postman-|repeatability-|sec-ch-|sec-fetch-|sec-gpc)/;
const SECRET_WORDS = wordsOf(`assertion bearer bypass cookie credential credentials hmac jwt login macaroon oidc otp
  pass passcode passphrase passwd password payment pin pwd sc secret session sessionid sig signature totp`);

/** What the name of a header says. `field` is absent if the header is omitted. */
interface HeaderName {
  field: string | undefined;
  isSecret: boolean;
}

const knownNames = new Map<string, HeaderName>();

/** Whether a header may have a credential, which stays in the service. Its name is in lower case. */
export function isSecretHeader(name: string): boolean {
  return readName(name).isSecret;
}

export function isSecretWord(word: string): boolean {
  return SECRET_WORDS.has(word) || /^auth|(token|key)$/.test(word);
}

export function fieldsOf(headers: HeaderLines): Fields {
  const fields: Fields = new Map();
  const cookies: string[] = [];
  for (const [name, value] of headers) {
    const { field } = readName(name);
    if (field === "cookie") cookies.push(...value.split(";").map(withoutBlanks).filter(Boolean));
    else if (field && value) append(fields, field, value);
  }
  for (const cookie of cookies.sort()) {
    const nameLength = cookies.length > MAX_NAMED_COOKIES ? 0 : Math.max(cookie.indexOf("="), 0);
    append(fields, fieldName(COOKIE + cookie.slice(0, nameLength)), cookie);
  }
  return fields;
}

/** The name under which the caller has reached the service, as it was sent. */
export function hostOf(headers: HeaderLines, authority = ""): string {
  const forwarded = headers.filter(([name]) => name === "x-forwarded-host").flatMap(([, value]) => value.split(","));
  const host = forwarded.map(withoutBlanks).find(Boolean) || headers.find(([name]) => name === "host")?.[1];
  return withoutBlanks(host || authority).slice(0, MAX_HOST_BYTES);
}

/** With the key in each digest, the store cannot tell which keys one caller has. `caller` is an authenticated id. */
export function senderOf(key: string, host: string, fields: Fields, caller?: string): Sender {
  const prefix = `holdfast caller v2\0${key}\0`;
  const sender: Sender = { host, fields: [] };
  for (const [name, values] of fields) {
    const value = values.join(name.startsWith(COOKIE) ? "; " : ", ");
    sender.fields.push([name, digestOf(`${prefix}${name}\0${value}`, FIELD_DIGEST_BYTES)]);
  }
  if (caller) sender.caller = sha256Hex(utf8(`${prefix}:caller\0${caller}`)).slice(0, 2 * FIELD_DIGEST_BYTES);
  return sender;
}

/** One digest of the fields that the store has asked for. */
export function jointDigest(key: string, fields: Fields, names: readonly string[]): string {
  const lines = new Map<string, string>();
  const cookies: string[] = [];
  for (const [name, values] of fields) {
    if (!names.includes(name)) continue;
    if (name.startsWith(COOKIE)) cookies.push(...values);
    else lines.set(name, values.join(", "));
  }
  if (cookies.length > 0) lines.set("cookie", cookies.sort().join("; "));
  const parts = [...lines.keys()].sort().map((name) => `${name}:${lines.get(name)}`);
  return digestOf(["holdfast caller v1", key, ...parts].join("\0"), JOINT_DIGEST_BYTES);
}

function readName(spelling: string): HeaderName {
  const known = knownNames.get(spelling);
  if (known) return known;
  const name = spelling.replaceAll("_", "-");
  const isOmitted = OMITTED.has(name) || OMITTED_BEGINNING.test(name);
  const read = {
    field: isOmitted ? undefined : fieldName(name),
    isSecret: !isOmitted && name.split("-").some(isSecretWord),
  };
  if (knownNames.size === MAX_CACHED_NAMES) knownNames.clear();
  if (name.length <= MAX_NAME_BYTES) knownNames.set(spelling, read);
  return read;
}

function fieldName(name: string): string {
  return name.slice(0, MAX_NAME_BYTES).replace(/[^!-~]/g, "?");
}

function append(fields: Fields, name: string, value: string): void {
  const values = fields.get(name);
  if (values) values.push(value);
  else fields.set(name, [value]);
}

/** `trim` would also remove the byte 0xA0, which is part of many characters in UTF-8. */
function withoutBlanks(text: string): string {
  return /[^ \t](.*[^ \t])?/s.exec(text)?.[0] ?? "";
}

/** One character of the text is one byte. */
function digestOf(text: string, bytes: number): string {
  return sha256Hex(/[\x80-\uffff]/.test(text) ? fromLatin1(text) : text).slice(0, 2 * bytes);
}
