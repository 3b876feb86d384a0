// Who sends an outgoing request, as far as its headers show that. The result only chooses a key of this process, so a
// token is read without being verified.

import { idOfClaims } from "../http/identity.js";
import { COOKIE, fieldsOf, isSecretWord } from "../http/sender.js";
import { fromBase64, fromUtf8 } from "../platform/bytes.js";

/** Words in the names of headers and cookies that a retry loop may set anew for each try. */
const PER_TRY =
  `attempt b3 baggage correlation datadog date deadline dpop hmac invocation nonce request retry sentry sig
  signature span stainless telemetry time timeout timestamp trace`.split(/\s+/);
const OF_CALLER = ["account", "customer", "org", "tenant", "user"];
const JWT = /^(?:\S+ +)?[\w-]+\.([\w-]+)\.[\w-]*$/;
const AWS_ACCESS_KEY = /^AWS4-\S+ +Credential=([^/,\s]+)\//;

/** A text that is the same for all tries of one caller, and differs between callers. */
export function originOf(headers: Headers): string {
  const lasting = [...fieldsOf([...headers])].filter(([name]) => !isPerTry(name));
  return JSON.stringify(
    lasting.map(([name, values]) => [name, name === "authorization" ? values.map(holderOf) : values]),
  );
}

function isPerTry(field: string): boolean {
  const name = field.startsWith(COOKIE) ? field.slice(COOKIE.length) : field;
  const words = name.toLowerCase().split(/[-_.]/);
  const others = words.filter((word) => !PER_TRY.includes(word));
  return others.length < words.length && !others.some((word) => OF_CALLER.includes(word) || isSecretWord(word));
}

/** Whom a token or a signature stands for. Any other credential stands for itself. */
function holderOf(authorization: string): string {
  return AWS_ACCESS_KEY.exec(authorization)?.[1] ?? idOfClaims(claimsOf(authorization)) ?? authorization;
}

function claimsOf(authorization: string): unknown {
  const payload = JWT.exec(authorization)?.[1];
  try {
    return payload && JSON.parse(fromUtf8(fromBase64(payload.replaceAll("-", "+").replaceAll("_", "/"))));
  } catch {
    return undefined;
  }
}
