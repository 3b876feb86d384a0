// Releases the grants of reserves that the client has given up.
//
// A Reserve that failed as indefinite may be granted all the same. Its nonce belongs to that call alone, and the call
// has returned no grant. So a grant for this nonce was never executed, and releasing it leaves earlier attempts as they
// are.

import { now } from "../platform/clock.js";
import type { Call, Caller } from "./caller.js";
import { HoldfastError, isAccessDenied } from "./errors.js";
import { Grant } from "./grant.js";
import { rounds } from "./rounds.js";
import type { KeyRecord } from "./types.js";

/** As many as a client can have in flight. */
const MAX_RESERVES = 16_384;
const MAX_BYTES = 16 * 1024 * 1024;
const MAX_AGE_MS = 3_600_000;
/** A send may still be on its way when the store answers again, so a key is checked in several rounds. */
const CHECKS = 5;
/** Keys that are checked at a time. A full queue has to be checked well within a lease. */
const MAX_BATCH = 128;

export type KeyCall = Call & Required<Pick<Call, "route">>;
type Lookup = (tenant: string, key: string) => Promise<KeyRecord | undefined>;

interface Failed {
  reserve: KeyCall;
  size: number;
  until: number;
  checksLeft: number;
}

export class Withdrawals {
  readonly #caller: Caller;
  readonly #lookup: Lookup;
  readonly #queue = new Set<Failed>();
  #bytes = 0;
  readonly #wake = rounds(
    () => this.#queue.size > 0,
    () => this.#round(),
  );

  constructor(caller: Caller, lookup: Lookup) {
    this.#caller = caller;
    this.#lookup = lookup;
  }

  /** Takes a call that has ended, and whose request is not executed. */
  add(reserve: KeyCall): void {
    const size = JSON.stringify(reserve.request(0, undefined)).length;
    // The first failures of an outage are the likeliest to be granted, so a full queue takes no more.
    if (this.#queue.size < MAX_RESERVES && this.#bytes + size <= MAX_BYTES) {
      const resend = { ...reserve, waitMs: 0, isNewRequest: false, failing: undefined };
      this.#bytes += size;
      this.#queue.add({ reserve: resend, size, until: now() + MAX_AGE_MS, checksLeft: CHECKS });
    }
    this.#wake();
  }

  /** Batches double in size until one fails as a whole, so an outage costs one call at a time. */
  async #round(): Promise<void> {
    const due = [...this.#queue];
    for (let first = 0, size = 1; first < due.length; first += size, size = Math.min(2 * size, MAX_BATCH)) {
      const checks = due.slice(first, first + size).map((failed) => this.#checkAndRequeue(failed));
      if (!(await Promise.all(checks)).includes(true)) return;
    }
  }

  /** Returns false if the store has failed. */
  async #checkAndRequeue(failed: Failed): Promise<boolean> {
    try {
      await this.#check(failed);
    } catch (error) {
      if (error instanceof HoldfastError && (error.retryAfterMs !== undefined || isAccessDenied(error))) return false;
      failed.checksLeft = 0;
    } finally {
      // It goes to the end, or one key that always fails would keep all others from their checks.
      if (this.#queue.delete(failed)) {
        if (failed.checksLeft > 0 && now() < failed.until) this.#queue.add(failed);
        else this.#bytes -= failed.size;
      }
    }
    return true;
  }

  async #check(failed: Failed): Promise<void> {
    const { route } = failed.reserve;
    // Without the lookup, the resend would make a grant where there is none.
    const record = await this.#lookup(route.tenant, route.key);
    if (record?.state === "held") {
      const answer = await this.#caller.call(failed.reserve);
      if (answer.message.outcome === "granted") await new Grant(this.#caller, route, answer).release();
    }
    failed.checksLeft = record?.state === "completed" ? 0 : failed.checksLeft - 1;
  }
}
