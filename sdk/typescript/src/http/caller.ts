// Who has sent a request: its credentials and its host name, of which the store gets only a digest. Services name their
// own credential headers, so one that is not known to be neutral counts. sdk/conformance/vectors/callers.json has cases.

import type { HeaderLines } from "../client/types.js";
import { hex } from "../platform/bytes.js";
import { sha256 } from "../platform/sha256.js";

/** `secret` and `identity` are credentials. A `secret` is not sent to the store. */
export type HeaderKind = "secret" | "identity" | "neutral";

const CREDENTIALS_BYTES = 12;
const HOST_BYTES = 4;
/** Callers choose the names, so the cache has a limit. */
const MAX_CACHED_NAMES = 1024;
const MAX_CACHED_NAME_LENGTH = 64;

const wordsOf = (text: string) => new Set(text.split(/\s+/));
const NEVER_CREDENTIAL =
  /user-agent$|^(x-)?(holdfast-|idempotency-|postman-|repeatability-|sec-ch-|sec-fetch-|sec-gpc|vercel-)/;
const SECRET_WORD = /^auth|(token|key)$/;
const SECRET = wordsOf(`assertion cookie credential credentials hmac jwt login oidc pass passcode password payment pin
  secret session sessionid sig signature`);
const IDENTITY = wordsOf(`account cert clientcert consumer customer email groups identity mtls org organization
  principal subject tenant uid user userid username`);
const NEUTRAL = wordsOf(`accept akamai amz amzn appengine arr attempt attempts azure b3 baggage cache cdn cf cloudfront
  connection content correlation correlationid country datadog date deadline digest dnt dpop dynatrace early edge
  encoding envoy expect fastly fly forwarded geo grpc heroku host http2 if instana invocation ip keep kong language
  locale max newrelic nonce origin original path port pragma prefer priority proto protocol proxy purpose queue range
  referer region request requested requestid retries retry rndr save scheme sentry span stainless sw8 te telemetry time
  timeout timestamp trace traceid traceparent tracestate trailer transfer upgrade uri url varnish version via`);
/** Beginnings of cookies that scripts and load balancers change between a request and its retry. */
const ANALYTICS = [
  ...wordsOf(`AWSALB OptanonConsent= __cf_bm= __hssc= __hssrc= __hstc= __stripe_ __utm _cfuvid= _clck= _clsk=
    _dd_s= _fbc= _fbp= _ga= _ga_ _gac_ _gat= _gat_ _gcl_ _gid= _hjSession _pk_id. _pk_ref. _pk_ses. _ttp= _uetsid=
    _uetvid= ajs_ hubspotutk= ph_phc_`),
];

const kinds = new Map<string, HeaderKind>();
/** Most services have one host name, so its digest is kept. */
let lastHost: { name: string; digest: string } | undefined;

/** @param name In lower case. */
export function kindOfHeader(name: string): HeaderKind {
  const known = kinds.get(name);
  if (known) return known;
  const kind = classify(name.replaceAll("_", "-"));
  if (kinds.size === MAX_CACHED_NAMES) kinds.clear();
  if (name.length <= MAX_CACHED_NAME_LENGTH) kinds.set(name, kind);
  return kind;
}

/** The credentials of a request as one text, whatever their order is. It is empty if there are none. */
export function credentialsOf(headers: HeaderLines): string {
  const found = new Map<string, string[]>();
  for (const [spelling, value] of headers) {
    if (!value || kindOfHeader(spelling) === "neutral") continue;
    const name = spelling.replaceAll("_", "-");
    const values = name === "cookie" ? cookiesOf(value) : [value];
    if (values.length > 0) found.set(name, found.get(name)?.concat(values) ?? values);
  }
  let text = "";
  for (const name of [...found.keys()].sort()) {
    const values = found.get(name) as string[];
    text += `\0${name}:${name === "cookie" ? values.sort().join("; ") : values.join(", ")}`;
  }
  return text;
}

/** The name under which the caller has reached the service. It is empty for an IP address and for `localhost`. */
export function hostNameOf(headers: HeaderLines, authority = ""): string {
  const first = (wanted: string) => headers.find(([name]) => name === wanted)?.[1];
  const host = (first("x-forwarded-host")?.split(",", 1)[0]?.trim() || first("host") || authority).toLowerCase();
  const name = host.replace(/\.?(:.*)?$/s, "");
  return /^(\[|localhost$|[0-9.]*$)/.test(name) ? "" : name;
}

/** The `caller` of a Reserve, in hex. With the key in it, the store cannot tell which keys one caller has. */
export function callerDigest(key: string, hostName: string, credentials: string): string {
  if (lastHost?.name !== hostName) lastHost = { name: hostName, digest: digestOf(hostName, HOST_BYTES) };
  return digestOf(`holdfast caller v1\0${key}${credentials}`, CREDENTIALS_BYTES) + lastHost.digest;
}

function digestOf(text: string, length: number): string {
  const bytes = /[\x80-\uffff]/.test(text) ? Uint8Array.from(text, (character) => character.charCodeAt(0)) : text;
  return hex(sha256(bytes).subarray(0, length));
}

function classify(name: string): HeaderKind {
  if (NEVER_CREDENTIAL.test(name)) return "neutral";
  const words = name.split("-");
  if (words.some((word) => SECRET_WORD.test(word) || SECRET.has(word))) return "secret";
  return words.some((word) => IDENTITY.has(word)) || !words.some((word) => NEUTRAL.has(word)) ? "identity" : "neutral";
}

function cookiesOf(line: string): string[] {
  return line
    .split(";")
    .map((cookie) => /[^ \t](.*[^ \t])?/s.exec(cookie)?.[0] ?? "")
    .filter((cookie) => cookie && !ANALYTICS.some((start) => cookie.startsWith(start)));
}
