// The child keys of `step`, `step#2` and so on, for an attempt that is not the first one. A service replays its refusal
// of an earlier attempt even after the cause is repaired, so the call moves on to the next key. Every attempt takes them
// in the same order, and so stops at one under which the call may have run.

import type { Scope } from "../execution.js";
import { childKey, quoteKey } from "../keys.js";

/** A service that answers with one of these has executed nothing. */
const DEFINITE_REFUSALS = [400, 404, 422];
const MAX_STEP_KEYS = 16;

/** All calls of a step in one execution share it: the first key would show a later one an outdated refusal. */
export class StepKeys {
  /** The value of `Idempotency-Key` for the next send. */
  current: string;
  #number = 1;
  #wasRefusedNow = false;

  constructor(
    readonly parent: string,
    readonly step: string,
  ) {
    this.current = quoteKey(childKey(parent, step));
  }

  /** Returns whether the call is sent again with `current`, because `sent` has the refusal of an earlier attempt. */
  tryNext(sent: string | null, { status, headers }: Response): boolean {
    if (!DEFINITE_REFUSALS.includes(status) || headers.get("idempotency-outcome") === "unknown") return false;
    // A concurrent call has moved on. One more step would skip a key under which that call may have run.
    if (sent !== this.current) return true;
    this.#wasRefusedNow ||= headers.get("idempotent-replayed") !== "true";
    if (this.#wasRefusedNow || this.#number === MAX_STEP_KEYS) return false;
    this.current = quoteKey(childKey(this.parent, `${this.step}#${++this.#number}`));
    return true;
  }
}

/** `step` is the name that the call has chosen, and `target` its default one. `undefined` if the step has one key. */
export function stepKeysOf(scope: Scope | undefined, step: string | undefined, target: string): StepKeys | undefined {
  const { execution, stepKey, stepName } = scope ?? {};
  if (!execution || execution.attempt === 1) return undefined;
  const parent = step === undefined ? execution.key : (stepKey ?? execution.key);
  const fresh = new StepKeys(parent, step ?? stepName ?? target);
  execution.stepKeys ??= new Map();
  const keys = execution.stepKeys.get(fresh.current) ?? fresh;
  execution.stepKeys.set(fresh.current, keys);
  return keys;
}
