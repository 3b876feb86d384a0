// Notices a retry loop above the `fetch` wrapper. Each try of such a loop gets a new random key, and so is executed.
// The earlier key is never reused, because two equal orders look the same, and have to stay two.

import { guardedLog } from "../log.js";
import { hex } from "../platform/bytes.js";
import { sha256 } from "../platform/sha256.js";
import { isStored } from "./advice.js";

const MAX_REMEMBERED = 256;
/** Of a longer body only this part and the size are compared, so that a large file is not read into memory. */
const MAX_COMPARED_BYTES = 1024 * 1024;
const RETRIED_WITH_NEW_KEY =
  "a request that had no final answer is sent again with a new key, so it may be executed twice: if a retry loop " +
  "calls this fetch, make the key above the loop with newKey(), and send it as Idempotency-Key in every try. " +
  "See docs/guides/outgoing.md";

/** A request whose body is in memory. */
interface Sent {
  method: string;
  url: URL;
  key: string;
  body: string | Blob | null;
}

/** The requests of one wrapper that got a random key and no final answer. */
export class UnansweredRequests {
  /** By the digest of the key, the oldest first. */
  readonly #digests = new Map<string, { target: string; body: Promise<string | undefined> }>();
  #hasWarned = false;

  /** Makes a call that has got a random key. */
  async watch(sent: Sent, call: () => Promise<Response>): Promise<Response> {
    if (this.#digests.size > 0) await this.#check(sent);
    let response: Response | undefined;
    try {
      response = await call();
      return response;
    } finally {
      if (!response || (response.status >= 500 && !isStored(response))) this.#add(sent);
    }
  }

  /** Its caller has retried with the key, so an equal request after that is a new operation. */
  forget(key: string): void {
    if (this.#digests.size > 0) this.#digests.delete(hex(sha256(key)));
  }

  #add(sent: Sent): void {
    if (this.#hasWarned) return;
    this.#digests.set(hex(sha256(sent.key)), { target: targetDigest(sent), body: bodyDigest(sent) });
    if (this.#digests.size > MAX_REMEMBERED) this.#digests.delete(this.#digests.keys().next().value as string);
  }

  /** Logs the warning if this request repeats one of them. */
  async #check(sent: Sent): Promise<void> {
    const target = targetDigest(sent);
    const earlier = [...this.#digests.values()].filter((digests) => digests.target === target);
    if (earlier.length === 0) return;
    const [body, ...bodies] = await Promise.all([bodyDigest(sent), ...earlier.map(({ body }) => body)]);
    if (this.#hasWarned || body === undefined || !bodies.includes(body)) return;
    this.#hasWarned = true;
    this.#digests.clear();
    guardedLog(undefined)(RETRIED_WITH_NEW_KEY, { method: sent.method, host: sent.url.host });
  }
}

function targetDigest({ method, url }: Sent): string {
  return hex(sha256(`${method} ${url.href}`));
}

/** `undefined` if it cannot be read, like a `Blob` of React Native. A warning must not fail a call. */
async function bodyDigest({ body }: Sent): Promise<string | undefined> {
  try {
    const whole = body instanceof Blob ? body : new Blob([body ?? ""]);
    return hex(sha256(`${whole.size} `, new Uint8Array(await whole.slice(0, MAX_COMPARED_BYTES).arrayBuffer())));
  } catch {
    return undefined;
  }
}
