// Backoff and retry budget, for calls to the store and to other services. Time and randomness are passed in.

/** When and how often a failed send is repeated. */
export interface RetryOptions {
  /** Sends of one call, the first included. Default: 4. */
  attempts?: number | undefined;
  /** Random pauses before resends: up to `baseMs`, doubled each time, up to `capMs`. Default: 100 and 5,000. */
  backoff?: { baseMs: number; capMs: number } | undefined;
  /** Resends of all calls together: a share of the calls, and a number per second. Default: 0.2 and 10. */
  retryBudget?: { share: number; perSecond: number } | undefined;
}

export type RetrySettings = { [Name in keyof RetryOptions]-?: NonNullable<RetryOptions[Name]> };

/** Fills in the defaults. Throws a `RangeError` for a value out of bounds. */
export function retrySettings(options: RetryOptions): RetrySettings {
  const { attempts = 4, backoff = { baseMs: 100, capMs: 5000 }, retryBudget = { share: 0.2, perSecond: 10 } } = options;
  checkAtLeast(1, { attempts });
  checkAtLeast(0, { baseMs: backoff.baseMs, capMs: backoff.capMs });
  checkAtLeast(0, { share: retryBudget.share, perSecond: retryBudget.perSecond });
  return { attempts, backoff, retryBudget };
}

/** Throws a `RangeError` that names the first option that is not a finite number of at least `least`. */
export function checkAtLeast(least: number, options: Record<string, number>): void {
  for (const [name, value] of Object.entries(options)) {
    if (!Number.isFinite(value) || value < least) {
      throw new RangeError(`${name} is ${value}: pass a number of at least ${least}`);
    }
  }
}

/** The pause before the `nth` resend, counted from 0, with full jitter. `random` is between 0 and 1. */
export function backoffMs({ baseMs, capMs }: RetrySettings["backoff"], nth: number, random: number): number {
  return Math.min(baseMs * 2 ** Math.min(nth, 32), capMs) * random;
}

/** A token bucket that keeps clients from multiplying the load of a service in trouble. It starts full. */
export class RetryBudget {
  readonly #rules: RetrySettings["retryBudget"];
  readonly #capacity: number;
  #tokens: number;
  #filledAt: number;

  constructor(rules: RetrySettings["retryBudget"], nowMs: number) {
    this.#rules = rules;
    this.#capacity = rules.share > 0 || rules.perSecond > 0 ? Math.max(10 * rules.perSecond, 10) : 0;
    this.#tokens = this.#capacity;
    this.#filledAt = nowMs;
  }

  /** Whether the application has turned all resends off. */
  get isOff(): boolean {
    return this.#capacity === 0;
  }

  /** Counts a first send. */
  recordSend(): void {
    this.#tokens = Math.min(this.#tokens + this.#rules.share, this.#capacity);
  }

  /** Whether so many resends are left. */
  holds(resends: number, nowMs: number): boolean {
    const earned = ((nowMs - this.#filledAt) / 1000) * this.#rules.perSecond;
    this.#filledAt = nowMs;
    this.#tokens = Math.min(this.#tokens + earned, this.#capacity);
    // Tolerates rounding: five times 0.2 allow one resend.
    return this.#tokens > resends - 0.000_001;
  }

  /** Takes one resend; false if none is left. */
  tryResend(nowMs: number): boolean {
    if (!this.holds(1, nowMs)) return false;
    this.#tokens = Math.max(this.#tokens - 1, 0);
    return true;
  }
}
