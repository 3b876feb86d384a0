// Watches a send: asks the nodes while it is late, and gives it up if another node can serve the call. The late sends
// start the questions, so a client without any has no timer and sends nothing.

import { now } from "../platform/clock.js";
import { after } from "../platform/timers.js";
import type { Call, Caller } from "./caller.js";
import { isTopology, type Member } from "./cluster-view.js";
import type { WatchedSend } from "./silence.js";

/** How often a late send looks at the answers. */
const CHECK_PERIOD_MS = 50;
const QUESTION: Call = { request: () => ({ path: "/v1/topology" }), isQuestion: true };
export const PROBE_TIMEOUT_MS = 3000;

export interface Watch {
  /** Aborts when the call moves to `destination`. */
  readonly signal: AbortSignal;
  destination?: Member | undefined;
  stop(): void;
}

export function watchSend(caller: Caller, send: WatchedSend): Watch {
  const controller = new AbortController();
  const check = () => {
    const { due, destination } = caller.view.checkLateSend(send, now());
    for (const node of due) ask(caller, node).catch(() => {});
    watch.destination = destination;
    if (destination) controller.abort();
    else watch.stop = after(CHECK_PERIOD_MS, check);
  };
  const watch: Watch = { signal: controller.signal, stop: after(caller.view.watcher.lateAfterMs, check) };
  return watch;
}

async function ask(caller: Caller, node: Member): Promise<void> {
  const { askedAt } = node;
  const { message } = await caller.sendOnce(node, QUESTION, PROBE_TIMEOUT_MS);
  // The end of a forgotten question must not count for a newer one.
  if (node.askedAt === askedAt) caller.view.endQuestion(node, isTopology(message) ? message : undefined, now());
}
