// Keeps the keys of calls that got no final answer, for a retry loop above the `fetch` wrapper. Each try of such a loop
// would get a new random key, and be executed. Equal orders look the same, so only one request takes each key.

import { hex, utf8 } from "../platform/bytes.js";
import { createSha256, type Hash, sha256 } from "../platform/sha256.js";
import { isFinal, isStored } from "./advice.js";
import { originOf } from "./origin.js";

const MAX_REMEMBERED = 256;
/** No retry loop waits that long, and the next equal request of a schedule has to be executed. */
const MAX_AGE_MS = 600_000;
/** A large file is read in parts of this size. */
const SLICE_BYTES = 1024 * 1024;

/** A random key. `until` is set once a call with it has ended without a final answer. */
interface RandomKey {
  key: string;
  until?: number;
}

/** A request whose body can be read again. A form is compared by its fields, because each send has a new boundary. */
export interface Sent {
  method: string;
  url: URL;
  headers: Headers;
  body: string | Blob | FormData | null;
}

interface Remembered {
  head: string;
  body: Promise<string | undefined>;
  until: number;
}

/** The requests of one wrapper that got a random key and no final answer. */
export class UnansweredRequests {
  /** By their keys, the oldest first. */
  readonly #requests = new Map<string, Remembered>();

  /** Returns the key of an equal request, and forgets it. */
  async takeKey(sent: Sent): Promise<RandomKey | undefined> {
    for (const [key, { until }] of this.#requests) if (Date.now() > until) this.#requests.delete(key);
    if (this.#requests.size === 0) return undefined;
    const head = headDigest(sent);
    const candidates = [...this.#requests].filter(([, earlier]) => earlier.head === head);
    const body = candidates.length > 0 ? await bodyDigest(sent) : undefined;
    if (body === undefined) return undefined;
    for (const [key, earlier] of candidates) {
      // Another request may have taken the key meanwhile.
      if ((await earlier.body) === body && this.#requests.delete(key)) return { key, until: earlier.until };
    }
    return undefined;
  }

  /** Makes a call with a key that its caller does not know. */
  async watch(
    random: RandomKey,
    sent: Sent,
    signal: AbortSignal | undefined,
    call: () => Promise<Response>,
  ): Promise<Response> {
    let isOpen = true;
    const remember = () => {
      if (isOpen) this.#add(random, sent);
      isOpen = false;
    };
    // A loop that aborts a try may begin the next one before this call has noticed.
    signal?.addEventListener("abort", remember);
    try {
      const response = await call();
      isOpen &&= await leavesOpen(response, random.until !== undefined);
      return response;
    } finally {
      signal?.removeEventListener("abort", remember);
      remember();
    }
  }

  /** Its caller has retried with the key, so an equal request after that is a new operation. */
  forget(key: string): void {
    this.#requests.delete(key);
  }

  #add({ key, until = Date.now() + MAX_AGE_MS }: RandomKey, sent: Sent): void {
    this.#requests.set(key, { head: headDigest(sent), body: bodyDigest(sent), until });
    if (this.#requests.size > MAX_REMEMBERED) this.#requests.delete(this.#requests.keys().next().value as string);
  }
}

/** A retry library also repeats a stored failure and a refusal of the key, which under a new key would run again. */
async function leavesOpen(response: Response, wasOpen: boolean): Promise<boolean> {
  const { status, headers } = response;
  if (headers.get("idempotency-outcome") === "unknown") return true;
  if (status === 409 && headers.has("stripe-should-retry")) return true;
  if (status === 403 && isStored(response)) return false;
  // These say nothing about an earlier send. Without one, the key would only bring the same refusal back.
  if ([401, 403, 407, 429].includes(status)) return wasOpen;
  return !(await isFinal(response));
}

function headDigest({ method, url, headers }: Sent): string {
  return hex(sha256(`${method} ${url.href} ${originOf(headers)}`));
}

/** `undefined` if it cannot be read, like a `Blob` of React Native. That must not fail a call. */
async function bodyDigest({ body }: Sent): Promise<string | undefined> {
  try {
    const hash = createSha256();
    const parts = body === null || typeof body === "string" || body instanceof Blob ? [body ?? ""] : [...body].flat();
    for (const part of parts) await addPart(hash, part);
    return hex(hash.digest());
  } catch {
    return undefined;
  }
}

async function addPart(hash: Hash, part: string | Blob): Promise<void> {
  if (typeof part === "string") return void hash.update(utf8(`${part.length} ${part}`));
  hash.update(utf8(`${part.size} ${JSON.stringify((part as Partial<File>).name)} `));
  for (let at = 0; at < part.size; at += SLICE_BYTES)
    hash.update(new Uint8Array(await part.slice(at, at + SLICE_BYTES).arrayBuffer()));
}
