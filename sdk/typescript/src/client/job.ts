// Runs work under a key without a middleware: reserves, starts, extends the lease, and stores the response.

import { Execution, runInScope } from "../execution.js";
import { isNeverStored, valuesOf } from "../http/headers.js";
import { MAX_BODY_BYTES } from "../http/rules.js";
import { decodeEnvelope, encodeOutcome } from "../http/stored-response.js";
import { warnOnce } from "../log.js";
import { brand } from "../platform/brand.js";
import { hex } from "../platform/bytes.js";
import { sha256 } from "../platform/sha256.js";
import { within } from "../platform/timers.js";
import { activeTraceparent } from "../platform/tracing.js";
import type { SagaEnd } from "../saga/attempt.js";
import { NotNow } from "../saga/signals.js";
import { type Ending, typeOfError } from "./ending.js";
import { type Grant, lateGrant } from "./grant.js";
import { ENVELOPE_REFUSED, isEnvelopeRefused, Keepalive, type LeaseOptions, WORK_LIMIT_MS } from "./lease.js";
import { digestOfOmitted, OMITTED_HEADER } from "./omitted.js";
import type { StoreClient } from "./store-client.js";
import type { Completed, Denial, Envelope, HeaderLines } from "./types.js";

const JSON_HEADERS: HeaderLines = [["content-type", "application/json"]];
/** Completes a key without a result. Released clients know no other reason that fits. */
export const UNAVAILABLE = encodeOutcome(200, "size-exceeded");
const JOB_WAIT_MS = 10_000;
/** How long a job without a result waits for the store to learn how it has ended. */
const END_LIMIT_MS = 5000;
const RELEASED_AT = Symbol.for("holdfast.releasedAt");
const QUEUE_HEADER = "job-queue";

/** What to do about a job whose key is held. */
export const HELD_ADVICE =
  "If a failed attempt does nothing, say so with NotNow or releaseFor. If the work is safe to repeat, pass repeatable: true. " +
  "This key waits until it is resolved: holdfast ctl key resolve";

/** When each error has last ended a job. */
const endedAt = new WeakMap<object, number>();

/** Classes of errors, or a function that returns true for an error, such as one with the `code` `ECONNREFUSED`. */
// biome-ignore lint/suspicious/noExplicitAny: errors differ in members that `Error` does not declare
export type ErrorFilter = readonly (abstract new (...args: never[]) => unknown)[] | ((error: any) => boolean);

/** Options of a job. */
export interface RunOptions {
  /** Default: the client's `defaultTenant`. */
  tenant?: string | undefined;
  /** The name that selects the policy. Default: `default`. Under another name, an earlier key gets `mismatch`. */
  endpoint?: string | undefined;
  /** Default: that of the policy. */
  leaseMs?: number | undefined;
  /** How long the result is kept. Default: as the policy says. */
  retentionMs?: number | undefined;
  /** How long to wait while another attempt is in flight, up to 60,000. Default: 10,000. */
  waitMs?: number | undefined;
  /** How long the lease is extended while the effect runs. Default: 300,000. */
  workLimitMs?: number | undefined;
  /**
   * The work is safe to repeat: after an exception or a crash it runs again, flagged. A policy with the severity
   * `critical` or with `on_lapse = "hold"` overrules it. Default: the key is held until it is resolved.
   */
  repeatable?: boolean | undefined;
  /** Errors which mean that nothing was executed: the key is released, and the retry runs without a flag. */
  releaseFor?: ErrorFilter | undefined;
  /** Errors after which no work goes on: the lease ends at once, so the retry is flagged or held without a wait. */
  lapseFor?: ErrorFilter | undefined;
  /** Stops the wait for the grant. An effect that has begun is not stopped. */
  signal?: AbortSignal | undefined;
  /** @internal Set if a queue delivers the work again after a refusal. */
  kind?: "job" | undefined;
  /** @internal The full name of the queue, of which the key has only a part. It is stored with the result. */
  queue?: string | undefined;
  /** @internal Is called before a replay of what another queue has stored, and may throw. */
  onOtherQueue?: ((first: string) => void) | undefined;
}

/** The result of a saga that runs as a job. After `suspended`, run it again with the same key. */
export interface SagaRan {
  status: "executed" | "replayed" | "unrecorded" | "suspended";
  response: Envelope;
}

/** A job has no result, and was not executed by this call. */
export class NoResultError extends Error {
  override readonly name = "NoResultError";

  /**
   * @param reason `replay_unavailable`: it was executed earlier, and its result is not stored as JSON. `withheld` is
   * `erased` or `policy`, if that is why.
   */
  constructor(readonly reason: Denial | { outcome: "replay_unavailable"; withheld?: string }) {
    const advice =
      reason.outcome === "outcome_unknown" ? `. An earlier attempt may have had its effect. ${HELD_ADVICE}` : "";
    super(`the job was not executed now, and has no result: ${reason.outcome}${advice}`);
  }
}
brand(NoResultError, "NoResultError");

/** The effect has returned, and leaves the completion of its key to another process. */
export class LeftToLapse extends Error {}

type Work = (execution: Execution) => Promise<SagaEnd>;

export async function runJob(
  client: StoreClient,
  key: string,
  input: unknown,
  options: RunOptions,
  work: Work,
): Promise<SagaRan> {
  const { tenant = client.defaultTenant, endpoint = "default", leaseMs, waitMs = JOB_WAIT_MS, signal } = options;
  const request = { method: "POST", path: "/", headers: JSON_HEADERS, body: JSON.stringify(input) ?? "null" };
  const omitted = digestOfOmitted(input);
  const added: HeaderLines = omitted ? [[OMITTED_HEADER, omitted]] : [];
  const queue = options.queue && encodeURI(options.queue);
  if (queue) added.push([QUEUE_HEADER, queue]);
  const repeatable = options.repeatable === true;
  const call = { tenant, key, endpoint, request, leaseMs, waitMs, repeatable, signal, kind: options.kind };
  const outcome = await client.reserve({ ...call, correlationId: activeTraceparent()?.split("-")[1] });
  if (outcome.outcome === "granted") return execute(client, outcome.grant, options, work, added);
  if (outcome.outcome !== "replay") throw new NoResultError(outcome);
  const [stored = omitted] = valuesOf(outcome.envelope.headers, OMITTED_HEADER);
  if (stored !== omitted) throw new NoResultError({ outcome: "mismatch" });
  const [first = queue] = valuesOf(outcome.envelope.headers, QUEUE_HEADER);
  if (queue && first && first !== queue) options.onOtherQueue?.(first);
  return replayed(outcome.envelope);
}

/** Runs `work` with the lease kept alive. Stores its response, or releases the key if it is suspended. */
export async function execute(
  client: StoreClient,
  grant: Grant,
  options: RunOptions,
  work: Work,
  added: HeaderLines = [],
): Promise<SagaRan> {
  if (!grant.tryStart()) {
    // If the release fails, the lease expires.
    await grant.release().catch(() => {});
    throw lateGrant();
  }
  const execution = new Execution(grant, client.log);
  const keepalive = new Keepalive(grant, options.workLimitMs ?? WORK_LIMIT_MS);
  const startedAt = performance.now();
  const end = async (facts: Ending, lease?: LeaseOptions) => {
    execution.hasEnded = true;
    // If the store never gets the call, the lease expires.
    const sending = keepalive.end({ ...facts, kind: options.kind }, lease).catch(() => keepalive.stop());
    await within(END_LIMIT_MS, sending);
  };
  let result: SagaEnd;
  try {
    result = await runInScope({ execution }, () => work(execution));
  } catch (error) {
    const facts = factsOfError(client, execution, options, error, startedAt);
    await end(facts, { graceMs: execution.chosen?.graceMs, hasStopped: !facts.mayContinue });
    throw error;
  }
  const { status, response } = result;
  if (status === "suspended") {
    await end({ disposition: "released" });
    return { status, response };
  }
  const complete = (envelope: Envelope) =>
    keepalive.complete({ ...envelope, headers: [...envelope.headers, ...added] }, options.retentionMs);
  const ran = await store(client, grant, response, complete);
  execution.hasEnded = true;
  keepalive.stop();
  return ran;
}

/** What the exception of a job says about its key. Sets the disposition `released` if it states that nothing was done. */
function factsOfError(
  client: StoreClient,
  execution: Execution,
  options: RunOptions,
  error: unknown,
  startedAt: number,
): Ending {
  // The effect knows more about its key than the class of an error says. `transact` only forbids a release.
  const mayFilter = !execution.chosen || execution.chosen.isFromReceipt;
  const lapses = mayFilter && matches(client, options.lapseFor, error);
  const hasStopped = lapses || (mayFilter && matches(client, options.releaseFor, error));
  const isClean = !hasEndedInnerJob(Object(error), startedAt) && hasStopped && !lapses;
  const statesNoEffect = error instanceof NotNow || (isClean && !execution.chosen);
  if (statesNoEffect && trySpend(Object(error), startedAt)) execution.setDisposition("released");
  const { disposition, graceMs } = execution.chosen ?? {};
  return {
    // A job that has thrown has no response that could be stored.
    disposition: disposition === "stored" ? undefined : disposition,
    exception: error instanceof LeftToLapse ? undefined : typeOfError(error),
    mayContinue: Boolean(graceMs) || !(error instanceof NotNow || execution.expectsRetry || hasStopped),
  };
}

/** Whether `releaseFor` of a middleware names an error. That of an inner job says nothing about the request. */
export function namesOwnError(
  client: StoreClient,
  releaseFor: ErrorFilter | undefined,
  error: unknown,
  startedAt: number,
): boolean {
  if (!matches(client, releaseFor, error)) return false;
  return !(isSpent(Object(error), startedAt) || hasEndedJobSince(Object(error), startedAt));
}

function hasEndedJobSince(error: object, time: number): boolean {
  return (endedAt.get(error) ?? Number.NEGATIVE_INFINITY) >= time;
}

/**
 * Records that `error` ends a job, and returns whether it has ended another while this one ran. An order may have
 * charged a card before its inner job fails to reach the mail server, so that error must not release the order's key.
 */
function hasEndedInnerJob(error: object, startedAt: number): boolean {
  const hasEnded = hasEndedJobSince(error, startedAt);
  endedAt.set(error, performance.now());
  return hasEnded;
}

/** A filter that fails matches nothing, so that the caller still gets the error of the effect. */
function matches({ log }: StoreClient, filter: ErrorFilter | undefined, error: unknown): boolean {
  // `trySpend` cannot mark a thrown text, which would release the keys of enclosing jobs too.
  if (!filter || Object(error) !== error) return false;
  try {
    // An async function, or `TypeError` without its list, returns an object for every error.
    return typeof filter === "function" ? filter(error) === true : filter.some((type) => error instanceof type);
  } catch (failure) {
    log("releaseFor or lapseFor has failed: pass a list of classes, or a function of the error", { error: failure });
    return false;
  }
}

/** Whether `error` has released another key since `startedAt`, a time of `performance.now`. */
export function isSpent(error: object, startedAt: number): boolean {
  return Reflect.get(error, RELEASED_AT) >= startedAt;
}

/**
 * Returns false if `error` has released another key while this job ran: it says nothing about what this one executed.
 * A time also reaches an enclosing job in another async context, and lets a later job throw the same object.
 */
function trySpend(error: object, startedAt: number): boolean {
  if (isSpent(error, startedAt)) return false;
  return Reflect.defineProperty(error, RELEASED_AT, { value: performance.now(), configurable: true });
}

async function store(
  client: StoreClient,
  grant: Grant,
  response: Envelope,
  complete: (envelope: Envelope) => Promise<Completed>,
): Promise<SagaRan> {
  try {
    const headers = response.headers.filter(([name]) => response === UNAVAILABLE || !isNeverStored(name));
    const outcome = () => encodeOutcome(response.status, "size-exceeded", hex(sha256(response.body)));
    const envelope = response.body.length > MAX_BODY_BYTES ? outcome() : { ...response, headers };
    const { recorded } = await complete(envelope).catch((error) => {
      if (!isEnvelopeRefused(error)) throw error;
      warnOnce(client, ENVELOPE_REFUSED, { error });
      return complete(outcome());
    });
    if (recorded !== "late") return { status: "executed", response };
    // Another attempt was recorded first: this caller gets its result, like all others.
    const first = (await client.lookup(grant.tenant, grant.key))?.envelope;
    return first ? replayed(first) : { status: "unrecorded", response };
  } catch (error) {
    client.log("the result of a job was not recorded", { error });
    return { status: "unrecorded", response };
  }
}

function replayed(envelope: Envelope): SagaRan {
  const stored = decodeEnvelope(envelope);
  if ("code" in stored) {
    const [withheld] = valuesOf(envelope.headers, "holdfast-withheld");
    throw new NoResultError({ outcome: "replay_unavailable", ...(withheld && { withheld }) });
  }
  const headers = stored.headers.filter(([name]) => name !== OMITTED_HEADER);
  return { status: "replayed", response: { status: stored.status, headers, body: stored.body } };
}
