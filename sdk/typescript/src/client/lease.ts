// Keeps a grant while work is done under it, and reports the outcome until the store has it.

import { now } from "../platform/clock.js";
import { after, sleep } from "../platform/timers.js";
import { type Ended, type Ending, isUnsettled } from "./ending.js";
import { HoldfastError, isAccessDenied } from "./errors.js";
import type { Grant } from "./grant.js";
import type { Completed, EnvelopeInit } from "./types.js";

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

/** What becomes of the lease if an End leaves the key without an outcome. Default: the lease runs out. */
export interface LeaseOptions {
  /** The lease lasts at least this long, within the work limit. */
  graceMs?: number | undefined;
  /** The work is known to be over, so the lease ends at once. */
  hasStopped?: boolean | undefined;
  /** The work is known to go on, so the extensions do too. */
  keepsExtending?: boolean | undefined;
}

/** Extends the lease of a started grant until it is stopped. Work beyond the limit loses its key, like a dead process. */
export class Keepalive {
  /** When the extensions end, on the client's clock. */
  until: number;
  readonly #grant: Grant;
  #cancel: (() => void) | undefined;
  #isStopped = false;
  #extending: Promise<void> | undefined;
  #endedExtensions = 0;

  constructor(grant: Grant, limitMs: number) {
    this.#grant = grant;
    this.until = now() + limitMs;
    this.#schedule(this.#dueInMs());
  }

  /** Repeats a completion for up to five minutes, with the lease kept alive. Throws the last error. */
  complete(response: EnvelopeInit, retentionMs: number | undefined): Promise<Completed> {
    return this.#persist(() => this.#grant.complete(response, { retentionMs }));
  }

  /** Like {@link complete}, for an End. It logs the warning for a key that will be held. */
  async end(ending: Ending, { graceMs = 0, hasStopped, keepsExtending }: LeaseOptions = {}): Promise<Ended> {
    const grant = this.#grant;
    const graceEnd = Math.min(now() + graceMs, this.until);
    const send = () => {
      const leftMs = Math.max(hasStopped ? 0 : grant.remainingMs, graceEnd - now(), MIN_LEASE_MS);
      return grant.end({ ...ending, leaseMs: Math.ceil(Math.min(leftMs, MAX_LEASE_MS)) });
    };
    const before = this.#endedExtensions;
    const ended = await this.#persist(send);
    // The work may still give the key its response, so a warning would be early.
    if (keepsExtending && isUnsettled(ended)) return ended;
    if (ended.outcome === "held" && ended.cause) grant.warnOfHold(ended.cause);
    this.stop();
    if (ended.outcome === "stored" || ended.outcome === "late") return ended;
    // An extension that has arrived after the End has replaced the lease that the store had set.
    await this.#extending;
    if (this.#endedExtensions > before) await send().catch(() => {});
    return ended;
  }

  stop(): void {
    this.#isStopped = true;
    this.#cancel?.();
  }

  /** Stops, and extends the lease once more, so that it lasts for `ms` even if the process ends. Never rejects. */
  async stopAfter(ms: number): Promise<void> {
    const grant = this.#grant;
    this.stop();
    // An extension in flight would shorten the lease again.
    await this.#extending;
    const leaseMs = Math.min(ms, this.until - now(), MAX_LEASE_MS);
    while (grant.remainingMs > 0 && grant.remainingMs < leaseMs) {
      try {
        await grant.extend(Math.max(leaseMs, MIN_LEASE_MS));
        return;
      } catch (error) {
        if (!maySucceedLater(error)) return;
        await sleep(this.#pauseMs());
      }
    }
  }

  /** The extensions go on meanwhile, also if the work limit has passed. */
  async #persist<Result>(call: () => Promise<Result>): Promise<Result> {
    const [workEnd, giveUpAt] = [this.until, now() + COMPLETION_LIMIT_MS];
    this.until = giveUpAt;
    if (!this.#cancel && !this.#extending) this.#schedule(this.#dueInMs());
    try {
      for (;;) {
        try {
          return await call();
        } catch (error) {
          if (!maySucceedLater(error) || now() >= giveUpAt) throw error;
          if (error instanceof HoldfastError && error.code === "overloaded") await sleep(error.retryAfterMs ?? 0);
        }
        await sleep(this.#grant.tryResend() ? COMPLETION_PAUSE_MS : LONG_COMPLETION_PAUSE_MS);
      }
    } finally {
      this.until = workEnd;
    }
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
    if (grant.holds) grant.warnOfHold("timeout");
    await (grant.remainingMs > 0 && grant.extend(Math.max(grant.remainingMs, MIN_LEASE_MS), "timeout").catch(() => {}));
    this.#extending = undefined;
    // `#persist` schedules nothing while a call is in flight.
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
    this.#endedExtensions++;
    this.#extending = undefined;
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

/** The warning for a response of which only the outcome is stored, because it exceeds a limit of a node. */
export const ENVELOPE_REFUSED =
  "the store refuses a response, so retries will not get it: if it is too large, raise max_envelope_body_bytes on every node";
