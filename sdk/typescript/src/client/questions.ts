// Watches a send: asks the nodes while it is late, and gives it up if another node can serve the call. The late sends
// start the questions, so a client without any has no timer and sends nothing.

import { now } from "../platform/clock.js";
import { after } from "../platform/timers.js";
import type { Call, Caller } from "./caller.js";
import { isTopology, type Member } from "./cluster-view.js";
import type { WatchedSend } from "./silence.js";
import type { SendSignal } from "./transport.js";

/** How often a late send looks at the answers. */
const CHECK_PERIOD_MS = 50;
export const TOPOLOGY: Call = { request: () => ({ path: "/v1/topology" }), isQuestion: true };
export const PROBE_TIMEOUT_MS = 3000;

/** Aborts its send when the call moves to `destination`. A send waits in one place at a time, so it has one listener. */
export class Watch implements SendSignal {
  destination: Member | undefined;
  stop: () => void;
  #onAbort: (() => void) | undefined;

  constructor(caller: Caller, send: WatchedSend) {
    const check = () => {
      const at = now();
      const { due, destination } = caller.view.checkLateSend(send, at);
      for (const node of due) ask(caller, node).catch(() => {});
      this.destination = destination;
      // Until then the node counts as busy. Checks in between would cost a long queue the square of its length.
      const busyUntil = 2 * send.node.workedAt - send.sentAt;
      if (destination) this.#onAbort?.();
      else this.stop = after(Math.max(busyUntil - at, CHECK_PERIOD_MS), check);
    };
    this.stop = after(caller.view.watcher.lateAfterMs, check);
  }

  get aborted(): boolean {
    return this.destination !== undefined;
  }

  addEventListener(_: "abort", listener: () => void): void {
    this.#onAbort = listener;
  }

  removeEventListener(): void {
    this.#onAbort = undefined;
  }
}

async function ask(caller: Caller, node: Member): Promise<void> {
  const { askedAt } = node;
  const { message } = await caller.sendOnce(node, TOPOLOGY, PROBE_TIMEOUT_MS);
  // The end of a forgotten question must not count for a newer one.
  if (node.askedAt === askedAt) caller.view.endQuestion(node, isTopology(message) ? message : undefined, now());
}
