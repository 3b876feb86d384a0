// The places of one node, as single requests or in a session, and the calls that wait for one.

import { now } from "../platform/clock.js";
import { after, afterReads } from "../platform/timers.js";
import { connectionFailure, overloadFailure, type SendFailure } from "./errors.js";
import { Load, SHORT_WAIT_MS, type Wait } from "./load.js";
import type { Session } from "./session.js";
import type { SendSignal } from "./transport.js";

/** With no more calls in flight a client keeps no session, so functions, scripts and quiet workers have none. */
const FEW_CALLS = 2;
/** How long a node that has refused a session gets single requests. */
const NO_SESSION_MS = 60_000;
/** How often a call is checked whose wait the node's next answer may end. */
const CHECK_PERIOD_MS = 50;

export interface Waiter extends Wait {
  /** Such a call goes first, or the lease of a request that has run would expire behind new ones. */
  readonly isOfGrant: boolean;
  readonly signal: SendSignal | undefined;
}

/** Ends a wait: with a place in a session, with that of a single request, or without any. */
type OnTurn = (turn: Session | "single" | SendFailure) => void;

export class Places {
  readonly load: Load = new Load();
  readonly #origin: string;
  readonly #connections: number;
  readonly #open: ((onChange: () => void) => Session | undefined) | undefined;
  readonly #waitsForSession: boolean;
  readonly #ofGrants = new Queue();
  readonly #newCalls = new Queue();
  /** The single requests in flight, each with the time at which it must have been lost. */
  readonly #singles = new Map<Waiter, number>();
  #session: Session | undefined;
  #noSessionUntil = Number.NEGATIVE_INFINITY;
  #isScheduled = false;

  /** Without `open`, there are no sessions. Without `waitsForSession`, calls are single requests while one opens. */
  constructor(
    origin: string,
    connections: number,
    open?: (onChange: () => void) => Session | undefined,
    waitsForSession = true,
  ) {
    this.#waitsForSession = waitsForSession;
    this.#origin = origin;
    this.#connections = connections;
    this.#open = open;
  }

  /** Calls `onTurn` once. A place in a session must be used within it. After `single`, call {@link leave}. */
  enter(waiter: Waiter, onTurn: OnTurn): void {
    // A platform may drop a send with its invocation, and its place would be taken for ever.
    for (const [oldest, lostAt] of this.#singles) {
      if (waiter.since < lostAt) break;
      this.#singles.delete(oldest);
    }
    const queue = waiter.isOfGrant ? this.#ofGrants : this.#newCalls;
    let cancelTimer: (() => void) | undefined;
    const end: OnTurn = (turn) => {
      queue.delete(waiter);
      cancelTimer?.();
      waiter.signal?.removeEventListener("abort", giveUp);
      onTurn(turn);
    };
    const giveUp = () => end(this.#outage(waiter));
    const watch = (from: number) => {
      const pauseMs = this.#pauseMs(waiter, from);
      cancelTimer = after(pauseMs, () => {
        const at = now();
        if (at - from - pauseMs > waiter.limitMs / 4) waiter.resumedAt = at;
        cancelTimer = afterReads(() => {
          const silentSince = this.load.silentSince(waiter);
          if (at < silentSince + waiter.limitMs) {
            const failure = this.#tooLate(waiter, at);
            return failure ? end(failure) : watch(now());
          }
          giveUp();
          // Calls that have moved keep their places and never time out, so nothing else would replace a dead session.
          this.#session?.retireIfSilent(silentSince);
        });
      });
    };
    queue.set(waiter, end);
    this.#session?.retireIfIdle(waiter.since);
    this.#advance();
    if (queue.has(waiter)) {
      waiter.signal?.addEventListener("abort", giveUp);
      watch(waiter.since);
    }
    this.#openIfNeeded();
  }

  /** Frees the place of a single request. */
  leave(waiter: Waiter): void {
    this.#singles.delete(waiter);
    this.#advance();
  }

  #advance(): void {
    if (!this.#session?.isOpen) this.#start(undefined);
    else if (!this.#isScheduled && this.#waiting > 0) {
      // The calls of one turn of the event loop share a write. They get their places only then, so an application that
      // blocks the loop uses up neither their time limits nor their leases.
      this.#isScheduled = true;
      afterReads(() => {
        this.#isScheduled = false;
        const session = this.#session?.mayTakeCalls() ? this.#session : undefined;
        this.#start(session);
        session?.flush();
      });
    }
  }

  #start(session: Session | undefined): void {
    const at = now();
    // An opening ends here, when its calls get their places. If it ended with the node's reply, an answer that is read
    // in the same turn of the event loop would make them too late.
    if (this.#session?.state !== "opening") this.load.openedAt = Math.min(this.load.openedAt, at);
    const isHeldBack = this.#waitsForSession && this.#mayHaveSession(at);
    const maxSingles = isHeldBack ? Math.min(FEW_CALLS, this.#connections) : this.#connections;
    for (const queue of [this.#ofGrants, this.#newCalls]) {
      const isNew = queue === this.#newCalls;
      while (queue.size > 0 && (session ? session.hasPlace(isNew) : this.#singles.size < maxSingles)) {
        const [waiter, end] = queue.oldest();
        const failure = this.#tooLate(waiter, at);
        if (!failure && !session) this.#singles.set(waiter, at + 2 * waiter.limitMs);
        end(failure ?? session ?? "single");
      }
    }
  }

  get #waiting(): number {
    return this.#ofGrants.size + this.#newCalls.size;
  }

  #mayHaveSession(nowMs: number): boolean {
    return this.#open !== undefined && nowMs >= this.#noSessionUntil;
  }

  #openIfNeeded(): void {
    const isNeeded = (this.#waiting > 0 || !this.#waitsForSession) && this.#waiting + this.#singles.size > FEW_CALLS;
    if (this.#session || !isNeeded || !this.#mayHaveSession(now())) return;
    const session = this.#open?.(() => {
      if (!session || session !== this.#session) return;
      const { state } = session;
      this.load.isLimited = session.isOpen && session.isLimited;
      if (!session.isOpen) this.#session = undefined;
      if (state === "refused") this.#noSessionUntil = now() + NO_SESSION_MS;
      this.#advance();
      // After `unreachable` only a further call tries again, or a closed port would be tried in a loop.
      if (state === "retired") this.#openIfNeeded();
    });
    this.#session = session;
    if (session) this.load.openedAt = Number.POSITIVE_INFINITY;
  }

  /** The time until a check. It is short against the time limit, so that a late timer shows a blocked event loop. */
  #pauseMs(waiter: Waiter, nowMs: number): number {
    const { since, limitMs, deadline, latestStart, isNewRequest, isPatient } = waiter;
    // A patient queue may be long for seconds, and frequent checks would take the time that its sends need.
    const overloadAt = Math.min(latestStart, isNewRequest && !isPatient ? since + SHORT_WAIT_MS : deadline);
    const outageAt = Math.min(this.load.silentSince(waiter) + limitMs, deadline);
    return Math.max(Math.min(Math.max(overloadAt - nowMs, CHECK_PERIOD_MS), outageAt - nowMs, limitMs / 4), 0);
  }

  #tooLate(waiter: Waiter, nowMs: number): SendFailure | undefined {
    const overload = this.load.overloadOf(waiter, nowMs);
    if (!overload) return nowMs >= waiter.deadline ? this.#outage(waiter) : undefined;
    return { ...overloadFailure(this.#origin, "the call was not sent", true), isFinal: overload === "refused" };
  }

  #outage(waiter: Waiter): SendFailure {
    const message = `${this.#origin} took no call in ${Math.ceil(waiter.limitMs)} ms`;
    return { ...connectionFailure("deadline-passed", true, message), sentAt: this.load.silentSince(waiter) };
  }
}

/** Calls in their order. Any of them can leave in constant time. */
class Queue extends Map<Waiter, OnTurn> {
  /** A new iterator would step over all deleted entries, which is quadratic for a long queue. */
  readonly #cursor = this.entries();

  /** The queue must not be empty, and the entry has to be deleted before the next call. */
  oldest(): [Waiter, OnTurn] {
    return this.#cursor.next().value as [Waiter, OnTurn];
  }
}
