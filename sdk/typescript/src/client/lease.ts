// Keeps a grant while work is done under it, and reports the outcome until the store has it.

import { now } from "../platform/clock.js";
import { after, sleep } from "../platform/timers.js";
import { HoldfastError, isAccessDenied } from "./errors.js";
import type { Grant } from "./grant.js";
import type { Completed, EnvelopeInit, Held } from "./types.js";

/** Default time for which the lease of an execution is extended. */
export const WORK_LIMIT_MS = 300_000;
/** How long a completion is repeated. */
export const COMPLETION_LIMIT_MS = 300_000;
/** Pause between two completions, and the same while the retry budget is exhausted. */
const COMPLETION_PAUSE_MS = 250;
const LONG_COMPLETION_PAUSE_MS = 5000;
const MIN_EXTEND_PAUSE_MS = 5;
const MIN_LEASE_MS = 50;
const MAX_LEASE_MS = 3_600_000;
/**
 * Later attempts that fail are released, if they are flagged: a record keeps 64 attempts that lapsed and then refuses
 * further ones, and the earlier ones flag every later grant anyway.
 */
const MAX_LAPSING_ATTEMPT = 32;

/** Extends the lease of a started grant until it is stopped. Work beyond the limit loses its key, like a dead process. */
export class Keepalive {
  /** When the extensions end, on the client's clock. */
  until: number;
  readonly #grant: Grant;
  #cancel: (() => void) | undefined;
  #isStopped = false;
  #extending: Promise<void> | undefined;

  constructor(grant: Grant, limitMs: number) {
    this.#grant = grant;
    this.until = now() + limitMs;
    this.#schedule(this.#dueInMs());
  }

  /** Continues the extensions for `limitMs` from now, also if they had ended. */
  renew(limitMs: number): void {
    this.until = now() + limitMs;
    if (!this.#cancel && !this.#extending) this.#schedule(this.#dueInMs());
  }

  stop(): void {
    this.#isStopped = true;
    this.#cancel?.();
  }

  /**
   * Stops, and extends the lease once more, so that it lasts for `ms` even if the process ends. A cause is sent even if
   * the lease is long enough. Never rejects.
   */
  async stopAfter(ms: number, cause?: string): Promise<void> {
    const grant = this.#grant;
    this.stop();
    grant.warnIfHolds(cause);
    // An extension in flight would shorten the lease again.
    await this.#extending;
    const leaseMs = Math.min(ms, this.until - now(), MAX_LEASE_MS);
    while (grant.remainingMs > 0 && (cause || grant.remainingMs < leaseMs)) {
      try {
        await grant.extend(Math.max(leaseMs, grant.remainingMs, MIN_LEASE_MS), cause);
        return;
      } catch (error) {
        if (!maySucceedLater(error) || grant.remainingMs >= leaseMs) return;
        await sleep(this.#pauseMs());
      }
    }
  }

  /** Stops, and cuts the lease to the shortest one, so that the attempt lapses at once. */
  async stopAndLapse(cause: string | undefined): Promise<Held> {
    this.stop();
    this.#grant.warnIfHolds(cause);
    if (!this.#grant.holds && this.#grant.possibleDuplicate && this.#grant.attempt > MAX_LAPSING_ATTEMPT)
      return this.#grant.release();
    // An extension in flight would lengthen the lease again.
    await this.#extending;
    return this.#grant.extend(MIN_LEASE_MS, cause);
  }

  /** A third of the lease passes before an extension, which leaves time for two more tries and a slow response. */
  #dueInMs(): number {
    return this.#grant.remainingMs - (this.#grant.leaseMs * 2) / 3;
  }

  /** Fewer tries fit while the retry budget is exhausted. */
  #pauseMs(): number {
    const leftMs = this.#grant.remainingMs || this.#grant.leaseMs;
    return Math.max(leftMs / (this.#grant.tryResend() ? 10 : 3), MIN_EXTEND_PAUSE_MS);
  }

  #schedule(inMs: number): void {
    if (this.#isStopped) return;
    this.#cancel = after(inMs, () => {
      this.#cancel = undefined;
      this.#extending = now() < this.until ? this.#extend() : this.#reportTimeout();
    });
  }

  async #reportTimeout(): Promise<void> {
    const grant = this.#grant;
    grant.warnIfHolds("timeout");
    await (grant.remainingMs > 0 && grant.extend(Math.max(grant.remainingMs, MIN_LEASE_MS), "timeout").catch(() => {}));
    this.#extending = undefined;
    // `renew` schedules nothing while a call is in flight.
    if (now() < this.until) this.#schedule(this.#dueInMs());
  }

  async #extend(): Promise<void> {
    try {
      // Running work cannot be aborted safely, so it continues under a stale grant, and its outcome is reported.
      if (!(await this.#grant.extend()).held) this.stop();
      this.#schedule(this.#dueInMs());
    } catch (error) {
      if (error instanceof HoldfastError && error.code === "client-closed") this.stop();
      this.#schedule(this.#pauseMs());
    }
    this.#extending = undefined;
  }
}

/** The cause of an attempt that has thrown. It omits the message, which may have personal data. */
export function causeOfError(error: unknown): string {
  return `exception ${Object(error).constructor?.name || "Error"}`;
}

/** Repeats a completion for up to five minutes, with the lease kept alive. Throws the last error. */
export async function completePersistently(
  grant: Grant,
  keepalive: Keepalive,
  response: EnvelopeInit,
  retentionMs: number | undefined,
): Promise<Completed> {
  keepalive.renew(COMPLETION_LIMIT_MS);
  const until = now() + COMPLETION_LIMIT_MS;
  for (;;) {
    try {
      return await grant.complete(response, { retentionMs });
    } catch (error) {
      if (!maySucceedLater(error) || now() >= until) throw error;
      if (error instanceof HoldfastError && error.code === "overloaded") await sleep(error.retryAfterMs ?? 0);
    }
    await sleep(grant.tryResend() ? COMPLETION_PAUSE_MS : LONG_COMPLETION_PAUSE_MS);
  }
}

/** Whether the store refuses the envelope itself. Its limits may be lower than those of the caller. */
export function isEnvelopeRefused(error: unknown): boolean {
  return error instanceof HoldfastError && /^(envelope-too-large|envelope-invalid|body-too-large)$/.test(error.code);
}

/** A token that is replaced in time still delivers the call. */
function maySucceedLater(error: unknown): boolean {
  return error instanceof HoldfastError && (error.retryAfterMs !== undefined || isAccessDenied(error));
}

/** For callers that store the outcome alone in place of such an envelope, so that the application sees no error. */
export const ENVELOPE_REFUSED =
  "the store refuses a response, so retries will not get it: if it is too large, raise max_envelope_body_bytes on every node";
