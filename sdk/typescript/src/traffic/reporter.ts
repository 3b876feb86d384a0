// Sends the counts of requests to the store, once a period. docs/reference/traffic.md has the rules. No request waits
// for a report, and no failure leaves this file.

import type { Caller } from "../client/caller.js";
import { HoldfastError } from "../client/errors.js";
import type { Log } from "../log.js";
import { hex, randomBytes } from "../platform/bytes.js";
import { now } from "../platform/clock.js";
import { beforeExit } from "../platform/exit.js";
import { afterUnlessEnded } from "../platform/timers.js";
import { TrafficCounts } from "./counts.js";
import { RecentRequests } from "./recent-requests.js";

/** A test compares the version with that of package.json. */
const PROGRAM = "holdfast-typescript/0.11.0";
const MAX_REPORT_ENDPOINTS = 200;
/** Limit for one report, and for all reports of a stop. A call in flight delays the end of a process. */
const SEND_LIMIT_MS = 2000;
/** A store that lacks the call fails every report, and is logged once in this time. */
const LOG_PAUSE_MS = 3_600_000;
/** Refusals that the same report would get again. */
const FINAL_REFUSAL = /^(forbidden|body-too-large|.*-invalid)$/;

/** The reports under one id: from a first request to a stop. */
interface Run {
  id: string;
  sequence: number;
  /** Not acknowledged yet, the oldest first. */
  pending: object[];
  dueAt: number;
  cancelTimer?: () => void;
  cancelBeforeExit?: () => void;
}

export class TrafficReporter {
  readonly counts = new TrafficCounts();
  readonly recent = new RecentRequests();
  readonly #caller: Caller;
  readonly #log: Log;
  readonly #periodMs: number;
  #run: Run | undefined;
  #stopping: Promise<unknown> | undefined;
  #loggedAt = Number.NEGATIVE_INFINITY;

  constructor(caller: Caller, log: Log, periodMs: number) {
    this.#caller = caller;
    this.#log = log;
    this.#periodMs = periodMs;
  }

  /**
   * Called before a request is counted. Begins a run with an empty report, or sends a report that is overdue: some
   * runtimes have no timers between requests.
   */
  async wake(): Promise<void> {
    if (!this.#run) {
      this.#run = newRun();
      this.#append(this.#run, []);
      this.#run.cancelBeforeExit = beforeExit(() => void this.stop());
      await this.#report(this.#run, { takesCounts: false });
    } else if (now() >= this.#run.dueAt) await this.#report(this.#run, { takesCounts: true });
  }

  /** Sends the last report. A later request begins a new run. */
  async stop(): Promise<void> {
    if (this.#run || !this.counts.isEmpty) {
      const run = this.#run ?? newRun();
      this.#run = undefined;
      run.cancelTimer?.();
      run.cancelBeforeExit?.();
      this.#append(run, this.counts.take(), true);
      this.#stopping = Promise.all([this.#stopping, this.#sendPending(run, now() + SEND_LIMIT_MS)]).then(() => {});
    }
    await this.#stopping;
  }

  async #report(run: Run, { takesCounts }: { takesCounts: boolean }): Promise<void> {
    run.cancelTimer?.();
    // A runtime may drop this work with the request that began it. A later request then takes it up.
    run.dueAt = now() + SEND_LIMIT_MS + this.#periodMs;
    // While a report is pending the counts stay where they are, which bounds the memory.
    if ((await this.#sendPending(run)) && takesCounts && this.#run === run) {
      this.#append(run, this.counts.take());
      await this.#sendPending(run);
    }
    if (this.#run !== run) return;
    run.dueAt = now() + this.#periodMs;
    run.cancelTimer?.();
    run.cancelTimer = afterUnlessEnded(this.#periodMs, () => void this.#report(run, { takesCounts: true }));
  }

  /** Adds one report, or as many as the endpoints need. */
  #append(run: Run, rest: object[], isLast = false): void {
    do {
      const endpoints = rest.splice(0, MAX_REPORT_ENDPOINTS);
      const head = { reporter: run.id, program: PROGRAM, sequence: ++run.sequence, period_ms: this.#periodMs };
      run.pending.push({ ...head, last: isLast && rest.length === 0, endpoints });
    } while (rest.length > 0);
  }

  /**
   * Returns whether none is left. A stop passes `stopBy`, and takes over without waiting for a call in flight: a report
   * that is sent twice counts once.
   */
  async #sendPending(run: Run, stopBy?: number): Promise<boolean> {
    for (let [body] = run.pending; body; [body] = run.pending) {
      if (stopBy === undefined && this.#run !== run) return false;
      const backgroundLimitMs = stopBy === undefined ? SEND_LIMIT_MS : stopBy - now();
      if (backgroundLimitMs <= 0 || !(await this.#send(body, backgroundLimitMs))) return false;
      if (run.pending[0] === body) run.pending.shift();
    }
    return true;
  }

  /** Returns false if the report has to be sent again. */
  async #send(body: object, backgroundLimitMs: number): Promise<boolean> {
    try {
      await this.#caller.call({ request: () => ({ path: "/v1/traffic", body }), backgroundLimitMs });
      return true;
    } catch (error) {
      if (now() - this.#loggedAt >= LOG_PAUSE_MS) {
        this.#loggedAt = now();
        this.#log("traffic was not reported", { error: `${error}` });
      }
      return error instanceof HoldfastError && FINAL_REFUSAL.test(error.code);
    }
  }
}

function newRun(): Run {
  return { id: hex(randomBytes(16)), sequence: 0, pending: [], dueAt: 0 };
}
