// Finds out whether a node can be heard at an address. A failed call does not show that: its connection may be the only
// thing that broke. So a look asks for the topology on new connections, and all callers share it.

import { now } from "../platform/clock.js";
import { afterReads, afterRealLimit, afterRealTime } from "../platform/timers.js";
import type { Caller } from "./caller.js";
import { isTopology, type Member } from "./cluster-view.js";
import { isAccessDenied, isFromNode, isUnavailable, type SendFailure } from "./errors.js";
import { isOwnError, isRefusedConnection, watchThreadPool } from "./own-errors.js";
import { TOPOLOGY } from "./questions.js";
import type { Received } from "./transport.js";
import { FINDINGS, type Finding } from "./verdict.js";

/** So many connections have to fail before a look ends early. Behind a balancer, each may reach the dead node again. */
const CONNECTIONS = 8;
/**
 * A look lasts for this many waits, which add up to the time limit of a send. They are counted, and not measured, so a
 * pause of this process takes one wait from the look, and not all of its time.
 */
const WAITS = 12;
/** The pause after a failed connection is this part of a wait. A proxy may be restarting. */
const PAUSES_PER_WAIT = 8;
/** A request that waits for a look has a timer of its own. Without one, a script must be able to exit. */
const IN_BACKGROUND = { keepsAlive: false };

interface State {
  running?: { finding: Promise<Finding>; began: number } | undefined;
  /** A failing call may end after the running look. Without a renewal, it would get a finding that is seconds old. */
  needsRenewal?: boolean;
  last?: { finding: Finding; began: number; ended: number };
}

export class Looks {
  readonly #caller: Caller;
  readonly #states = new WeakMap<Member, State>();

  constructor(caller: Caller) {
    this.#caller = caller;
  }

  /**
   * An outage stands for as long again as it took to find, and is renewed meanwhile. Otherwise each request would wait
   * for a look of its own. A pause of the process can stretch a look, so it stands for a time limit at most.
   */
  async finding(node: Member): Promise<Finding> {
    const [state, neededAt, last] = [this.#stateOf(node), now(), this.#recent(node)];
    const running = this.#start(node);
    if (last && showsOutage(last, node) && neededAt - last.ended < last.ended - last.began) return last.finding;
    const began = state.running?.began ?? neededAt;
    const finding = await new Promise<Finding>((resolve) => {
      void running.then(resolve).then(afterRealLimit(this.#lostAfterMs, () => resolve("unknown")));
    });
    // The connection of an earlier look may have hung from a time before the store returned.
    const isOutdated = isSilence(finding) && began < neededAt && node.heardAt >= began;
    return isOutdated ? this.finding(node) : finding;
  }

  /**
   * Starts a look that a failing call may need, unless the address was heard after `quietSince`. One that has answered a
   * look is left alone for a time limit, because handshakes would slow a busy node further.
   */
  startEarly(node: Member, quietSince: number): void {
    const recent = this.#recent(node);
    if (node.heardAt >= quietSince || (recent && !showsOutage(recent, node))) return;
    const state = this.#stateOf(node);
    state.needsRenewal = state.running !== undefined;
    void this.#start(node);
  }

  /** A platform may drop a look with the invocation that began it. Other requests would wait for it for ever. */
  get #lostAfterMs(): number {
    return 2 * this.#caller.sendLimitMs;
  }

  #start(node: Member): Promise<Finding> {
    const [state, began, recent] = [this.#stateOf(node), now(), this.#recent(node)];
    if (state.running && began < state.running.began + this.#lostAfterMs) return state.running.finding;
    const { sendLimitMs, view } = this.#caller;
    const greet = async (signal: AbortSignal) =>
      findingOf(await this.#caller.sendOnce(node, { ...TOPOLOGY, isLook: true, signal }, sendLimitMs));
    const connections = recent && showsOutage(recent, node) ? 1 : CONNECTIONS;
    const isPoolFull = watchThreadPool(sendLimitMs / WAITS);
    const finding = look(greet, connections, sendLimitMs, view.members().length === 1).then((seen) => {
      const found = seen === "silent" && isPoolFull() ? "unknown" : seen;
      if (state.running?.finding === finding) state.running = undefined;
      state.last = { finding: found, began, ended: now() };
      if (state.needsRenewal && showsOutage(state.last, node)) void this.#start(node);
      state.needsRenewal = false;
      return found;
    });
    state.running = { finding, began };
    return finding;
  }

  #recent(node: Member): State["last"] {
    const { last } = this.#stateOf(node);
    return last && now() - last.ended < this.#caller.sendLimitMs ? last : undefined;
  }

  #stateOf(node: Member): State {
    const state = this.#states.get(node) ?? {};
    this.#states.set(node, state);
    return state;
  }
}

/**
 * Opens one connection after the other, until a node answers that can serve calls, or `connections` have all ended. At the
 * only address, which may be a balancer, each wait adds one while they hang. At several addresses, those handshakes would
 * keep busy nodes from recovering. Never rejects.
 */
export function look(
  greet: (signal: AbortSignal) => Promise<Finding>,
  connections: number,
  limitMs: number,
  isOnlyAddress = true,
): Promise<Finding> {
  const waitMs = limitMs / WAITS;
  // One for each connection, because Node.js warns of a signal with more than ten listeners.
  const open = new Set<AbortController>();
  let [best, opened, waits] = ["refused" as Finding, 0, 0];
  let cancelTimer = () => {};
  return new Promise((resolve) => {
    const end = () => {
      cancelTimer();
      resolve(open.size > 0 && best === "refused" ? "silent" : best);
      for (const connection of open) connection.abort();
    };
    const onFinding = (connection: AbortController, found: Finding) => {
      if (connection.signal.aborted) return;
      open.delete(connection);
      if (FINDINGS.indexOf(found) > FINDINGS.indexOf(best)) best = found;
      if (found === "healthy") return end();
      if (open.size > 0) return;
      if (opened >= connections) return end();
      cancelTimer();
      cancelTimer = afterRealTime(found === "unhealthy" ? 0 : waitMs / PAUSES_PER_WAIT, step, IN_BACKGROUND);
    };
    const onWaited = () => {
      cancelTimer = afterReads(++waits < WAITS ? step : end);
    };
    const step = () => {
      cancelTimer = afterRealTime(waitMs, onWaited, IN_BACKGROUND);
      if (open.size > 0 && !isOnlyAddress) return;
      const connection = new AbortController();
      open.add(connection);
      opened++;
      greet(connection.signal).then(
        (found) => onFinding(connection, found),
        () => onFinding(connection, "unknown"),
      );
    };
    step();
  });
}

function findingOf(result: Received | SendFailure): Finding {
  if ("status" in result) {
    if (!isTopology(result.message)) return "silent";
    return result.message.healthy === false ? "unhealthy" : "healthy";
  }
  // Only the mock in an application's test refuses a request for the topology in this way.
  if (isUnavailable(result)) return "unhealthy";
  // A proxy that blocks the topology may pass other calls to a healthy store.
  const isRefused = isFromNode(result) || (result.definite && !result.unresponsive) || isAccessDenied(result);
  if (isRefused || isOwnError(result.cause)) return "unknown";
  return isRefusedConnection(result.cause) ? "refused" : "silent";
}

function isSilence(finding: Finding): boolean {
  return finding === "silent" || finding === "refused";
}

/** Whether a look has found an outage, and nothing has contradicted that. */
function showsOutage({ finding, began }: NonNullable<State["last"]>, node: Member): boolean {
  return finding === "unhealthy" || (isSilence(finding) && node.heardAt < began);
}
