// Follows the Reserve of a request that fails open, so that the gate has its findings when the call ends.

import { now } from "../platform/clock.js";
import { after } from "../platform/timers.js";
import type { Caller } from "./caller.js";
import { isFromNode, type SendFailure } from "./errors.js";

export class FailingCall {
  /** When the call began to fail. Until a send has failed, that is when the present one becomes late. */
  since: number = now();
  readonly #caller: Caller;
  #firstSentAt = this.since;
  #hasFailed = false;
  #cancel: (() => void) | undefined;

  /** Call {@link end} when the call has ended. */
  constructor(caller: Caller) {
    this.#caller = caller;
    caller.callsThatFailOpen++;
  }

  /** `resends` have gone before this send, which the node may hold back for `waitMs`. */
  beginSend(resends: number, waitMs: number, deadline: number): void {
    if (this.#hasFailed) {
      this.lookIfEnding(resends, deadline);
      return;
    }
    const lateAfterMs = waitMs + this.#caller.view.watcher.lateAfterMs;
    this.#firstSentAt = now();
    this.since = this.#firstSentAt + lateAfterMs;
    this.#cancel?.();
    this.#cancel = after(lateAfterMs, () => this.lookIfEnding(resends, deadline));
  }

  recordFailure(failure: SendFailure): void {
    this.#cancel?.();
    this.#hasFailed = true;
    // The node that has failed the call must count as heard, although its answer came before this moment.
    this.since = Math.min(this.since, isFromNode(failure) ? this.#firstSentAt : now());
  }

  /** A call with resends left outlasts a short stall. Its look would only add handshakes to the recovery. */
  lookIfEnding(resends: number, deadline: number): void {
    const { view, settings, budget, looks, sendLimitMs, callsThatFailOpen } = this.#caller;
    const at = now();
    const mayEndSoon =
      resends + 1 >= settings.attempts || deadline - at <= 2 * sendLimitMs || !budget.holds(callsThatFailOpen, at);
    if (!mayEndSoon) return;
    // While any node is heard, the gate will ask that one, and needs no look.
    const quietSince = Math.min(this.since, at - view.watcher.lateAfterMs / 2);
    if (view.members().some(({ heardAt }) => heardAt >= quietSince)) return;
    for (const node of view.members()) looks.startEarly(node, quietSince);
  }

  end(): void {
    this.#cancel?.();
    this.#caller.callsThatFailOpen--;
    // A call may also fail at an answer that it cannot read.
    if (!this.#hasFailed) this.since = this.#firstSentAt;
  }
}
