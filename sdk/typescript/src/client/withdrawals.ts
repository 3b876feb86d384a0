// Releases the grants of reserves that the client has given up.
//
// A Reserve that failed as indefinite may be granted all the same. Its nonce belongs to that call alone, and the call
// has returned no grant. So a grant for this nonce was never executed, and releasing it leaves earlier attempts as they
// are.

import { now } from "../platform/clock.js";
import type { Call, Caller } from "./caller.js";
import { HoldfastError, isAccessDenied } from "./errors.js";
import { rounds } from "./rounds.js";

/** As many as a client can have in flight. */
const MAX_RESERVES = 16_384;
const MAX_BYTES = 16 * 1024 * 1024;
const MAX_AGE_MS = 3_600_000;
/** A send may still be on its way when the store answers again, so a key is checked in several rounds. */
const CHECKS = 5;
/** Keys that are checked at a time. A full queue has to be checked well within a lease. */
const MAX_BATCH = 128;

export type KeyCall = Call & Required<Pick<Call, "route">>;

interface Failed {
  call: Call;
  size: number;
  until: number;
  checksLeft: number;
}

export class Withdrawals {
  readonly #caller: Caller;
  readonly #queue = new Set<Failed>();
  #bytes = 0;
  readonly #wake = rounds(
    () => this.#queue.size > 0,
    () => this.#round(),
  );

  constructor(caller: Caller) {
    this.#caller = caller;
  }

  /** Takes a call that has ended, and whose request is not executed. */
  add({ route, request, isLocal = false }: KeyCall): void {
    const withdraw = { ...request(0, undefined), path: "/v1/withdraw" };
    const size = JSON.stringify(withdraw).length;
    // The first failures of an outage are the likeliest to be granted, so a full queue takes no more.
    if (this.#queue.size < MAX_RESERVES && this.#bytes + size <= MAX_BYTES) {
      const call = { route, request: () => withdraw, isLocal, mayMove: true };
      this.#bytes += size;
      this.#queue.add({ call, size, until: now() + MAX_AGE_MS, checksLeft: CHECKS });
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
      const { message } = await this.#caller.call(failed.call);
      failed.checksLeft = message.completed === true ? 0 : failed.checksLeft - 1;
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
}
