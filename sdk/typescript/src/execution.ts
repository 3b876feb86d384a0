// An execution as the application sees it, and how code that runs within one finds it.

import type { AsyncLocalStorage } from "node:async_hooks";
import type { Grant } from "./client/grant.js";
import type { Checkpoint, EnvelopeInit, FencingToken, HeaderLines, Held } from "./client/types.js";
import { DEFAULT_PAGES } from "./http/refusals.js";
import type { Disposition } from "./http/rules.js";
import { childKey, quoteKey } from "./keys.js";
import type { Log } from "./log.js";
import type { StepKeys } from "./outgoing/step-keys.js";
import { builtin } from "./platform/builtins.js";

const TRACING_HEADERS = ["correlation-id", "traceparent", "tracestate"];
/** Registered symbols: the ES module and the CommonJS build of this package share them. */
const EXECUTION = Symbol.for("holdfast.execution");
const STORAGE = Symbol.for("holdfast.scope");

/** What else a response may say about its key. */
export interface DispositionOptions {
  /** With `lapses`: the work may continue for this time elsewhere, so the key is kept and no retry runs beside it. */
  graceMs?: number | undefined;
  /** The response that the handler stopped waiting for. If it comes within `graceMs`, retries get it. */
  late?: Promise<Response | EnvelopeInit | undefined> | undefined;
}

/** A run of the application under a grant. The lease is extended while it lasts. */
export class Execution {
  readonly tenant: string;
  readonly key: string;
  /** For the target of the effect, which refuses a lower one. */
  readonly fencing: FencingToken;
  /** The number of this attempt, from 1. */
  readonly attempt: number;
  /** An earlier attempt may have executed: check for its effect before you execute it again. */
  readonly possibleDuplicate: boolean;
  /** The checkpoint of an earlier attempt. */
  readonly previousCheckpoint: Checkpoint | undefined;
  /** The tracing headers of the request: `correlation-id`, `traceparent`, `tracestate`. */
  readonly trace: Readonly<Record<string, string>>;
  /** @internal */
  readonly log: Log;
  /** @internal The URL prefix of the error pages. */
  readonly pages: string;
  /** @internal What the application has decided, or in its place a failed `transact` or an adapter (`isImplied`). */
  chosen: (DispositionOptions & { disposition: Disposition; isFromReceipt?: boolean; isImplied?: boolean }) | undefined;
  /** @internal Work that outlives an execution must not send its keys. */
  hasEnded = false;
  /** @internal The exception of a job is no failure: the work has stopped on purpose, and its retry need not wait. */
  expectsRetry = false;
  /** @internal If this attempt ends without an outcome, the key is held. */
  readonly holds: boolean;
  /** @internal A call of `transact` has returned. */
  hasReceipt = false;
  /** @internal How far its saga is, if one has begun. */
  saga: "running" | "suspended" | "finished" | undefined;
  /** @internal The statuses of errors that outgoing calls have returned. A response with one may be passing it on. */
  receivedStatuses: Set<number> | undefined;
  /** @internal The keys of each step that it has called, by the first one. */
  stepKeys: Map<string, StepKeys> | undefined;
  readonly #grant: Grant;

  /** @internal */
  constructor(grant: Grant, log: Log, headers: HeaderLines = [], pages = DEFAULT_PAGES) {
    this.#grant = grant;
    this.tenant = grant.tenant;
    this.key = grant.key;
    this.fencing = grant.fencing;
    this.attempt = grant.attempt;
    this.possibleDuplicate = grant.possibleDuplicate;
    this.previousCheckpoint = grant.previousCheckpoint;
    this.holds = grant.holds;
    this.trace = Object.fromEntries(headers.filter(([name]) => TRACING_HEADERS.includes(name)).reverse());
    this.log = log;
    this.pages = pages;
  }

  /** The token of the grant, with which another process can complete it. */
  get token(): string {
    return this.#grant.token;
  }

  /** What is left of the lease. Near 0, extensions are failing, and another attempt may begin. */
  get remainingMs(): number {
    return this.#grant.remainingMs;
  }

  /** The key for a downstream call in one step: the same in every attempt. */
  child(step: string): string {
    return childKey(this.key, step);
  }

  /** The headers for a downstream call in one step: its child key, the fencing token, and the trace. */
  headersFor(step: string): Record<string, string> {
    return {
      ...this.trace,
      "idempotency-key": quoteKey(this.child(step)),
      "holdfast-fencing-token": `${this.fencing}`,
    };
  }

  /** Stores which step is done, and up to 8 KiB to continue from it. The next attempt gets it. */
  checkpoint(name: string, data?: string | Uint8Array): Promise<Held> {
    return this.#grant.checkpoint(name, data);
  }

  /** Decides what happens to the key of a request, whatever the status of the response is. Call it before responding. */
  setDisposition(disposition: Disposition, options: DispositionOptions = {}): void {
    const late = options.late?.catch(() => undefined);
    this.chosen = { disposition, graceMs: options.graceMs, late };
  }
}

/**
 * Returns the execution of a request, or `undefined` if it is executed unprotected.
 *
 * @param request The request of Express or Fastify, the context of Hono, or a `Request`.
 */
export function executionOf(request: object): Execution | undefined {
  return (request as { [EXECUTION]?: Execution })[EXECUTION];
}

/** Returns the execution within which this code runs. Needs a runtime with `AsyncLocalStorage`. */
export function currentExecution(): Execution | undefined {
  return currentScope()?.execution;
}

/** @internal */
export function attachExecution(execution: Execution | undefined, ...requests: object[]): void {
  if (execution)
    for (const request of requests) Object.defineProperty(request, EXECUTION, { value: execution, configurable: true });
}

/** @internal What outgoing calls derive their keys from. */
export interface Scope {
  /** The undo of a conflict has none. */
  execution?: Execution;
  /** The key of the saga step or the undo that is running. */
  stepKey?: string;
  /** The name of that step. The undo of a conflict has none. */
  stepName?: string;
  /** The step is awaited. It keeps its key even if the handler has answered, because the next attempt repeats it. */
  isInStep?: boolean;
  /** Ends a scope without an execution. */
  hasEnded?: boolean;
  /** The calls with a default step name that are in flight or have succeeded, by that name. */
  calls?: Map<string, { signal: AbortSignal | undefined }>;
}

/** @internal */
export function runInScope<T>(scope: Scope | undefined, work: () => T): T {
  const shared = globalThis as { [STORAGE]?: AsyncLocalStorage<Scope> };
  const hooks = scope && builtin("node:async_hooks");
  if (!hooks) return work();
  shared[STORAGE] ??= new hooks.AsyncLocalStorage();
  return shared[STORAGE].run(scope, work);
}

/** @internal */
export function currentScope(): Scope | undefined {
  const scope = (globalThis as { [STORAGE]?: AsyncLocalStorage<Scope> })[STORAGE]?.getStore();
  return (scope?.execution ?? scope)?.hasEnded && !scope?.isInStep ? undefined : scope;
}
