// Buffers bodies within a memory budget: a request until it can be compared, a response until it can be stored.

import { valuesOf } from "../http/headers.js";
import { OVERLOADED, type Refusal } from "../http/refusals.js";
import { concat } from "../platform/bytes.js";
import { now } from "../platform/clock.js";
import { after } from "../platform/timers.js";
import type { Exchange, HeldResponse, TapEnd } from "./exchange.js";

/** How long a body may be arriving before it can be evicted. */
const EVICTABLE_AFTER_MS = 1000;

/** The bytes of one body. */
export interface Share {
  bytes: number;
}

/** One limit for many bodies. A body that arrives slowly is evicted when others need its memory. */
export class MemoryBudget {
  readonly #limit: number;
  #used = 0;
  /** Bodies that have arrived in part, the oldest first. */
  readonly #arriving = new Map<Share, { since: number; evict(): void }>();

  constructor(limit: number) {
    this.#limit = limit;
  }

  /** Takes more bytes; false if there is no room. With `evict`, the body can be evicted until {@link protect}. */
  take(share: Share, bytes: number, evict?: () => void): boolean {
    if (bytes > this.#limit) return false;
    for (const [oldest, arrival] of this.#arriving) {
      if (this.#used + bytes <= this.#limit || oldest === share || now() - arrival.since < EVICTABLE_AFTER_MS) break;
      this.free(oldest);
      arrival.evict();
    }
    if (this.#used + bytes > this.#limit) return false;
    this.#used += bytes;
    share.bytes += bytes;
    if (evict && !this.#arriving.has(share)) this.#arriving.set(share, { since: now(), evict });
    return true;
  }

  protect(share: Share): void {
    this.#arriving.delete(share);
  }

  free(share: Share): void {
    this.protect(share);
    this.#used -= share.bytes;
    share.bytes = 0;
  }
}

export interface BufferLimits {
  budget: MemoryBudget;
  share: Share;
  maxBytes: number;
  /** For a request the limit of the whole, for a response that of a silence. */
  limitMs: number;
}

/** The compared part of a request. */
export interface ComparedBody {
  body: Uint8Array;
  partial: boolean;
}

export function bufferRequest(exchange: Exchange<unknown>, limits: BufferLimits): Promise<ComparedBody | Refusal> {
  const { budget, share, maxBytes, limitMs } = limits;
  return new Promise((resolve) => {
    const chunks: Uint8Array[] = [];
    let isOpen = true;
    const finish = (result: ComparedBody | Refusal) => {
      isOpen = false;
      cancelTimer();
      budget.protect(share);
      resolve(result);
    };
    const cancelTimer = after(limitMs, () => finish({ code: "request-timeout", limitMs }));
    const sink = (chunk: Uint8Array) => {
      if (!isOpen) return false;
      chunks.push(chunk);
      if (!budget.take(share, chunk.length, () => finish(OVERLOADED))) finish(OVERLOADED);
      else if (share.bytes > maxBytes) finish({ body: concat(chunks).subarray(0, maxBytes), partial: true });
      return isOpen;
    };
    const onEnd = (end: TapEnd) => {
      if (isOpen) finish(end === "ended" ? { body: concat(chunks), partial: false } : { code: "request-unreadable" });
    };
    exchange.tapBody(sink).then(onEnd, () => onEnd("broken"));
  });
}

/** The whole body, or why it is not stored. `failed`: it has broken off. */
export type BufferedResponse = Uint8Array | "size-exceeded" | "streaming" | "failed";

export function bufferResponse(
  response: HeldResponse,
  { budget, share, maxBytes, limitMs }: BufferLimits,
  isCallerGone: () => boolean,
): Promise<BufferedResponse> {
  const [[type = ""], [length]] = [
    valuesOf(response.headers, "content-type"),
    valuesOf(response.headers, "content-length"),
  ];
  if (/^text\/event-stream/i.test(type)) return Promise.resolve("streaming");
  if (Number(length) > maxBytes) return Promise.resolve("size-exceeded");
  return new Promise((resolve) => {
    const chunks: Uint8Array[] = [];
    let [isOpen, lastAt] = [true, now()];
    const finish = (result: BufferedResponse) => {
      isOpen = false;
      cancelTimer();
      resolve(result);
    };
    const checkSilence = () => {
      const leftMs = lastAt + limitMs - now();
      // A body of known length is waited for, unless its caller has gone: the code that sends a file stops then.
      if (leftMs <= 0 && (length === undefined || isCallerGone())) finish("streaming");
      else cancelTimer = after(leftMs > 0 ? leftMs : limitMs, checkSilence);
    };
    let cancelTimer = after(limitMs, checkSilence);
    const sink = (chunk: Uint8Array) => {
      if (!isOpen) return false;
      chunks.push(chunk);
      lastAt = now();
      if (!budget.take(share, chunk.length) || share.bytes > maxBytes) finish("size-exceeded");
      return isOpen;
    };
    const onEnd = (end: TapEnd) => {
      if (!isOpen) return;
      finish(end === "ended" ? concat(chunks) : "failed");
    };
    response.tapBody(sink).then(onEnd, () => onEnd("broken"));
  });
}
