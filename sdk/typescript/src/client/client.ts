// The client: the calls of the store, and the procedures that are built from them for jobs and workers.

import { currentExecution, type Execution, runInScope } from "../execution.js";
import { KeyError, type KeyPart, keyFromParts, parseKey } from "../keys.js";
import { sleep } from "../platform/timers.js";
import type { Saga } from "../saga/saga.js";
import { NotNow } from "../saga/signals.js";
import { type Decision, decisionAfterHandler, decisionBeforeHandler, isPause } from "./decision.js";
import { Definitions } from "./definitions.js";
import { HoldfastError } from "./errors.js";
import { execute, LeftToLapse, NoResultError, type RunOptions, runJob, type SagaRan, UNAVAILABLE } from "./job.js";
import { checkEager, checkFinished, decodeResult, encodeResult } from "./results.js";
import { StoreClient } from "./store-client.js";
import type { Conflict } from "./types.js";

/** A paused worker is refused at once. Without this wait it would take and postpone the backlog of the healthy ones. */
const PAUSED_WAIT_MS = 1000;

/** The result of a job. */
export interface Ran<Value> {
  /** `unrecorded`: it was executed now, but the store did not confirm that within five minutes. */
  status: "executed" | "replayed" | "unrecorded";
  value: Value;
}

/** Options of jobs whose keys come from the arguments of a function. */
export interface KeyedOptions<Args extends unknown[]> extends Omit<RunOptions, "signal"> {
  /** The value, or the values, that identify an operation. */
  key: (...args: Args) => KeyPart | readonly KeyPart[];
  /** The JSON value that must be the same whenever the key is. Default: all arguments, or the data of a queue's job. */
  payload?: ((...args: Args) => unknown) | undefined;
}

/** What became of a key in {@link Client.recover}. `skipped`: another worker or a retry took it first. */
export interface Recovery {
  key: string;
  saga: string;
  status: "completed" | "refused" | "compensation-failed" | "suspended" | "skipped" | "failed";
  error?: unknown;
}

/** What became of a conflict in {@link Client.compensate}. `skipped`: another worker has it. */
export interface Compensation {
  conflict: Conflict;
  status: "compensated" | "not-needed" | "skipped" | "failed";
  error?: unknown;
}

/**
 * A client of one region, which fails over to other regions. Make one for each process.
 *
 * @example const client = new Client({ nodes: ["127.0.0.1:7400"] });
 */
export class Client extends StoreClient {
  readonly #definitions = new Definitions();

  /**
   * Executes `effect` once for a key, for jobs and queues: reserves, starts, extends the lease, and stores the result.
   * If the effect throws `NotNow` or has chosen `released`, the key is released; after any other exception it is held,
   * unless the work is `repeatable`. Both are thrown on. The `NotNow` of a job within the effect releases only the inner key. The options `releaseFor`
   * and `lapseFor` name further errors after which a retry need not wait.
   *
   * @param request A JSON value that describes the job. The same key with another one is a `mismatch`.
   * @param effect Returns a JSON value, which may contain BigInts, Maps and Sets. Every call gets it as it is stored.
   * A result that cannot be stored goes to the first caller alone.
   * @throws {NoResultError | HoldfastError} The effect was not called.
   * @throws {TypeError} If `request` has data that JSON does not show, or the result has yet to do its work.
   */
  async run<Value>(
    key: string,
    request: unknown,
    effect: (execution: Execution) => Value | Promise<Value>,
    options: RunOptions = {},
  ): Promise<Ran<Value>> {
    checkEager(effect);
    let result!: Value;
    const { status, response } = await runJob(this, key, request, options, async (execution) => {
      result = checkFinished(await effect(execution));
      if (execution.chosen?.disposition === "released") throw new NotNow();
      if (execution.chosen?.disposition === "lapses") throw new LeftToLapse("the effect has let its key lapse");
      try {
        return { status: "completed", response: encodeResult(result) };
      } catch (error) {
        this.log("a result cannot be stored, so retries get none", { endpoint: options.endpoint, error: `${error}` });
        return { status: "completed", response: UNAVAILABLE };
      }
    });
    try {
      return {
        status: status as Ran<Value>["status"],
        value: response === UNAVAILABLE ? result : decodeResult(response),
      };
    } catch {
      throw new NoResultError({ outcome: "replay_unavailable" });
    }
  }

  /**
   * Like {@link run}, for a message of a queue: returns what to do with the message, and by default does not wait for
   * another attempt. Rejects only if the signal aborts, `payload` is no JSON value, or `handler` is a generator.
   */
  async consume<Value>(
    key: string,
    payload: unknown,
    handler: (execution: Execution) => Value | Promise<Value>,
    options: RunOptions = {},
  ): Promise<Decision<Value>> {
    checkEager(handler);
    let begun: Execution | undefined;
    const effect = (execution: Execution) => {
      begun = execution;
      return handler(execution);
    };
    try {
      if (typeof key !== "string") throw new KeyError("the key is no string: make one with keyFromParts");
      parseKey(key);
      // Within another execution a stranger may cause the failures that pause an endpoint.
      const kind = currentExecution() ? undefined : "job";
      const { status, value } = await this.run(key, payload, effect, { ...options, waitMs: options.waitMs ?? 0, kind });
      return { action: "acknowledge", reason: status, value };
    } catch (error) {
      if (begun) return decisionAfterHandler(error, begun);
      if (isPause(error)) await sleep(PAUSED_WAIT_MS, options.signal);
      return decisionBeforeHandler(error);
    }
  }

  /**
   * Returns a function that calls `effect` once for a key, through {@link run}, and always returns the first result.
   *
   * @param name The first part of every key. Under another name, all operations are new. It selects no policy.
   * @throws {TypeError} If another function of this client and tenant has the name.
   * @example const chargeOnce = client.idempotent("charge", charge, { endpoint: "charge", key: (order) => order.id });
   */
  idempotent<Args extends unknown[], Value, This = unknown>(
    name: string,
    effect: (this: This, ...args: Args) => Value | Promise<Value>,
    options: KeyedOptions<Args>,
  ): (this: This, ...args: Args) => Promise<Value> {
    if (typeof name !== "string" || !name || typeof effect !== "function" || typeof options?.key !== "function")
      throw new TypeError('an argument is missing: write idempotent("charge", charge, { key: (order) => order.id })');
    const { key: partsOf, payload = (...args) => args, ...rest } = options;
    checkEager(effect);
    const checkCurrent = this.#definitions.add(rest.tenant ?? this.defaultTenant, name, effect);
    const client = this;
    return async function (...args) {
      checkCurrent();
      const key = keyFromParts(name, ...[partsOf(...args)].flat());
      return (await client.run(key, payload(...args), () => effect.apply(this, args), rest)).value;
    };
  }

  /**
   * Runs or continues a saga under a key, for jobs and queues.
   *
   * @throws {NoResultError | HoldfastError} No step was called.
   */
  runSaga<Input>(key: string, saga: Saga<Input>, input: Input, options: RunOptions = {}): Promise<SagaRan> {
    return runJob(this, key, input, { ...options, repeatable: true }, (execution) => saga.attempt(execution, input));
  }

  /**
   * Continues the sagas of a tenant whose process died or that are suspended: one pass, one key after the other. Call it
   * periodically. It needs the role `worker`, and rejects only if the keys cannot be listed.
   */
  async recover(tenant: string, sagas: readonly Saga<never>[], worker: string): Promise<Recovery[]> {
    const recoveries: Recovery[] = [];
    for await (const { key, checkpointName } of this.list(tenant, { state: "unfinished" })) {
      const saga = sagas.find(({ name }) => checkpointName === `saga:${name}`);
      if (!saga) continue;
      try {
        recoveries.push({ key, saga: saga.name, status: await this.#recoverKey(tenant, key, saga, worker) });
      } catch (error) {
        this.log("a saga was not recovered", { saga: saga.name, error });
        recoveries.push({ key, saga: saga.name, status: "failed", error });
      }
    }
    return recoveries;
  }

  /**
   * Takes the conflicts of a tenant, undoes and closes them: one pass. It needs the role `worker`.
   *
   * @param worker A name that stays the same over restarts: a conflict stays with the worker that took it.
   * @param undo Undoes an execution too many, with `conflict.id` as the idempotency key. Returns true if it did, and
   * false if nothing had to be undone. After an exception the conflict stays open for the next pass.
   */
  async compensate(
    tenant: string | undefined,
    worker: string,
    undo: (conflict: Conflict) => boolean | Promise<boolean>,
  ): Promise<Compensation[]> {
    const compensations: Compensation[] = [];
    for await (const conflict of this.conflicts(tenant)) {
      try {
        compensations.push({ conflict, status: await this.#compensateOne(conflict, worker, undo) });
      } catch (error) {
        this.log("a conflict was not compensated", { conflict: conflict.id, error });
        compensations.push({ conflict, status: "failed", error });
      }
    }
    return compensations;
  }

  async #recoverKey(tenant: string, key: string, saga: Saga<never>, worker: string): Promise<Recovery["status"]> {
    const claim = await this.claim({ tenant, key, worker, includeReleased: true });
    if (claim.outcome === "limited") throw new NoResultError(claim);
    if (claim.outcome !== "claimed") return "skipped";
    // The list may be older than the record. Without its checkpoint a saga has no input.
    if (claim.grant.previousCheckpoint?.name !== `saga:${saga.name}`) {
      await claim.grant.release();
      return "skipped";
    }
    let ended: Recovery["status"] = "failed";
    const { status } = await execute(this, claim.grant, {}, async (execution) => {
      const end = await saga.attempt(execution, null as never);
      ended = end.status;
      return end;
    });
    return status === "unrecorded" ? "failed" : ended;
  }

  async #compensateOne(conflict: Conflict, worker: string, undo: (conflict: Conflict) => unknown) {
    if (conflict.worker && conflict.worker !== worker) return "skipped";
    try {
      await this.takeConflict(conflict.id, worker);
    } catch (error) {
      if (error instanceof HoldfastError && error.code === "change-refused") return "skipped";
      throw error;
    }
    const scope = { stepKey: conflict.id, hasEnded: false };
    const compensated = await runInScope(scope, async () => undo(conflict)).finally(() => {
      scope.hasEnded = true;
    });
    if (typeof compensated !== "boolean") throw new TypeError("undo must return true or false");
    const reason = compensated ? "undone by the worker" : "the worker found nothing to undo";
    await this.closeConflict(conflict.id, worker, { compensated, reason });
    return compensated ? "compensated" : "not-needed";
  }
}
