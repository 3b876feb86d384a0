// One attempt of a saga: runs its function against the journal, then undoes what has to be undone. Nothing runs before
// the checkpoint that announces it is written.

import { checkFinished } from "../client/results.js";
import type { Envelope, EnvelopeInit, FencingToken } from "../client/types.js";
import { type Execution, runInScope } from "../execution.js";
import { toEnvelope } from "../http/stored-response.js";
import { utf8 } from "../platform/bytes.js";
import * as journals from "./journal.js";
import { NotNow, Refused } from "./signals.js";

/** It has to fit into the refusal of a checkpoint. */
const MAX_STEP_NAME_BYTES = 128;

/** What a step or an undo sends to the target of its effect. The wrapper of `createFetch` finds it by itself. */
export interface StepContext {
  /** The child key: the same in every attempt. */
  key: string;
  fencing: FencingToken;
  /** The key, the fencing token and the trace, as headers. */
  headers: Record<string, string>;
}

/** What the function of a saga calls its steps with. */
export interface SagaContext {
  /**
   * Runs `act`, or returns its recorded result. Await each step before the next one.
   *
   * @param name Unique within a run, and the same in every attempt and version: the child key is derived from it.
   * @param act May run again under the same key. Its result must be JSON, and is returned after a round trip.
   * @param undo Runs if a later step is refused, under a key of its own, until it succeeds.
   */
  step<Result>(
    name: string,
    act: (step: StepContext) => Result | Promise<Result>,
    undo?: (step: StepContext, result: Result) => unknown,
  ): Promise<Result>;
}

/** A function of its input: everything else that it depends on is the result of a step. */
export type SagaFunction<Input> = (
  saga: SagaContext,
  input: Input,
) => Response | EnvelopeInit | Promise<Response | EnvelopeInit>;

/** How an attempt ended. The key of a suspended saga is released; every other response is stored. */
export interface SagaEnd {
  status: "completed" | "refused" | "compensation-failed" | "suspended";
  response: Envelope;
}

type Undo = (step: StepContext, result: never) => unknown;

export class Attempt {
  readonly #execution: Execution;
  readonly #name: string;
  #journal: journals.Journal = { input: null, steps: [] };
  readonly #completed: { name: string; result: unknown; undo: Undo | undefined }[] = [];
  /** The recorded steps that the function has passed. */
  #passed = 0;
  #running: Promise<unknown> | undefined;
  /** Set once the outcome is decided: later steps throw it. `NotNow` suspends, whatever the journal says. */
  #failure: NotNow | Refused | undefined;

  constructor(execution: Execution, name: string) {
    this.#execution = execution;
    this.#name = name;
  }

  /** Never rejects. */
  async run<Input>(saga: SagaFunction<Input>, input: Input): Promise<SagaEnd> {
    const { pages, previousCheckpoint: previous } = this.#execution;
    try {
      if (previous && previous.name !== `saga:${this.#name}`) throw new Error(`the checkpoint is ${previous.name}`);
      this.#journal = previous
        ? journals.parseJournal(previous.data)
        : { input: journals.throughJson(input), steps: [] };
      const response = await this.#callFunction(saga);
      if (this.#failure instanceof NotNow) throw this.#failure;
      if (this.#passed < this.#journal.steps.length) throw new Error("the function ended before its recorded steps");
      if (this.#journal.refused) return await this.#compensate(this.#journal.refused);
      return { status: "completed", response: response as Envelope };
    } catch (error) {
      return { status: "suspended", response: journals.suspendedProblem(pages, this.#suspend(error).retryAfterMs) };
    }
  }

  /** Returns the function's response, unless it failed. */
  async #callFunction<Input>(saga: SagaFunction<Input>): Promise<Envelope | undefined> {
    const context = {
      step: (name: string, act: (step: StepContext) => unknown, undo?: Undo) => this.#step(name, act, undo),
    };
    let result: { response: Envelope } | { error: unknown };
    try {
      // The function gets copies, so that it cannot change what is recorded.
      const input = journals.throughJson(this.#journal.input) as Input;
      result = { response: await toEnvelope(await saga(context as SagaContext, input)) };
    } catch (error) {
      result = { error };
    }
    if (this.#running) {
      this.#suspend(new Error("the function ended while a step was running: await every step"));
      await this.#running.catch(() => {});
    }
    if ("error" in result && !this.#failure) this.#fail(result.error, undefined);
    // A step that a forgotten task calls later must not run.
    this.#running = Promise.resolve();
    return "response" in result ? result.response : undefined;
  }

  #step(name: string, act: (step: StepContext) => unknown, undo: Undo | undefined): Promise<unknown> {
    let step: Promise<unknown>;
    if (this.#failure) step = Promise.reject(this.#failure);
    else if (this.#running)
      step = Promise.reject(this.#suspend(new Error("steps run one at a time: await every step")));
    else {
      // It is marked as running before `act` is called, so that a step within a step is noticed.
      step = Promise.resolve()
        .then(() => this.#runStep(name, act, undo))
        .catch((error) => Promise.reject(this.#fail(error, name)))
        .finally(() => {
          this.#running = undefined;
        });
      this.#running = step;
    }
    // The outcome is decided here, also if the function never looks at it.
    step.catch(() => {});
    return step;
  }

  async #runStep(name: string, act: (step: StepContext) => unknown, undo: Undo | undefined): Promise<unknown> {
    const { steps, refused, undone } = this.#journal;
    this.#checkName(name);
    let entry = steps[this.#passed];
    if (entry && entry.name !== name)
      throw new Error(`the step is ${name}, and the checkpoint has ${entry.name} in its place`);
    if (!entry) {
      if (refused) throw new Refused(refused.detail, refused.status);
      entry = { name };
      if (!journals.fits({ ...this.#journal, steps: [...steps, entry] })) {
        throw new Refused("the state of the operation is too large for a checkpoint", 500);
      }
      steps.push(entry);
    }
    this.#passed++;
    if (entry.result === undefined) {
      if (refused?.step === name) throw new Refused(refused.detail, refused.status);
      // Its result did not fit. It is not needed once the step is undone, and to repeat the step then is not safe.
      if (refused && undone) {
        this.#completed.push({ name, result: null, undo });
        throw new Refused(refused.detail, refused.status);
      }
      await this.#write();
      entry.result = journals.throughJson(
        await this.#inStep(name, act).catch((error) => {
          if (refused && error instanceof Refused)
            throw new Error(`the completed step ${name} is refused when it is repeated`);
          throw error;
        }),
      );
    }
    this.#completed.push({ name, result: entry.result, undo });
    return journals.throughJson(entry.result);
  }

  async #compensate(refusal: journals.Refusal): Promise<SagaEnd> {
    const { pages, log } = this.#execution;
    const completed = this.#completed;
    if (journals.fits({ input: this.#journal.input, steps: [] })) await this.#write();
    for (let left = completed.length - (this.#journal.undone ?? 0); left > 0; left--) {
      const { name, result, undo } = completed[left - 1] as (typeof completed)[number];
      if (!undo) continue;
      try {
        await this.#inStep(`undo:${name}`, (step) => undo(step, journals.throughJson(result) as never));
      } catch (error) {
        if (!(error instanceof Refused)) throw error;
        const standing = completed.slice(0, left).map((step) => step.name);
        log("an undo of a saga was refused", { saga: this.#name, standing, error });
        return { status: "compensation-failed", response: journals.compensationFailedProblem(pages, standing) };
      }
      this.#journal.undone = completed.length - left + 1;
      await this.#write();
    }
    return { status: "refused", response: journals.refusedProblem(pages, refusal) };
  }

  async #inStep(name: string, act: (step: StepContext) => unknown): Promise<unknown> {
    const execution = this.#execution;
    // A process that was paused after its checkpoint starts nothing.
    if (execution.remainingMs === 0) throw new Error("the lease has expired");
    const step = { key: execution.child(name), fencing: execution.fencing, headers: execution.headersFor(name) };
    const scope = { execution, stepKey: step.key, stepName: name, isInStep: true };
    try {
      return checkFinished(await runInScope(scope, () => act(step)));
    } finally {
      scope.isInStep = false;
    }
  }

  /** Writing also proves that the grant is still the current one. */
  async #write(): Promise<void> {
    const result = await this.#execution.checkpoint(`saga:${this.#name}`, journals.formatJournal(this.#journal));
    if (!result.held) throw new Error(`the grant is stale, and the key is ${result.state}`);
  }

  #checkName(name: string): void {
    if (!/^(?!undo:)\P{Cc}+$/u.test(name) || utf8(name).length > MAX_STEP_NAME_BYTES) {
      throw new TypeError(
        `the name of a step is 1 to ${MAX_STEP_NAME_BYTES} bytes of text that does not begin with undo:`,
      );
    }
    if (this.#completed.some((step) => step.name === name))
      throw new TypeError(`two steps are named ${name}: number them, except the first, which has run under that name`);
  }

  /** Decides the outcome by the error of a step or of the function. The first refusal stays. */
  #fail(error: unknown, step: string | undefined): NotNow | Refused {
    if (!(error instanceof Refused) || this.#failure instanceof NotNow) return this.#suspend(error);
    this.#journal.refused ??= journals.refusalOf(step, error.status, error.detail);
    this.#failure = error;
    return error;
  }

  #suspend(error: unknown): NotNow {
    if (this.#failure instanceof NotNow) return this.#failure;
    if (!(error instanceof NotNow)) this.#execution.log("a saga is suspended by an error", { saga: this.#name, error });
    this.#failure = error instanceof NotNow ? error : new NotNow(undefined, { cause: error });
    return this.#failure;
  }
}
