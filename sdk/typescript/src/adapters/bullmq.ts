// The processor for BullMQ. It imports nothing of BullMQ, which recognizes its own errors by their names.

import type { Client, KeyedOptions } from "../client/client.js";
import { isPause } from "../client/decision.js";
import { HELD_ADVICE, NoResultError } from "../client/job.js";
import { checkEager } from "../client/results.js";
import type { Execution } from "../execution.js";
import { keyFromParts } from "../keys.js";

/** With these a handler says that it has postponed its job. BullMQ knows a rate limit by its message. */
const POSTPONING_ERRORS = ["DelayedError", "WaitingError", "WaitingChildrenError"];
const RATE_LIMIT_MESSAGE = "bullmq:rateLimitExceeded";
/** The dead letters whose key is held, or has used up its attempts. No other one can ever run. */
const NEEDS_VERDICT = ["handler_failed", "outcome_unknown", "limited"];
/** The store may have paused only this worker, so its job soon returns for the others. */
const PAUSED_DELAY_MS = 1000;
/** The pauses of a job whose key is held. Each one is twice as long as the one before. */
const FIRST_HELD_PAUSE_S = 4;
const MAX_HELD_PAUSE_S = 300;
/** The `failedReason` of such a job begins with its pause. BullMQ has no other place that keeps it. */
const HELD_REASON = /^the job waits (\d+) s for a verdict/;

/** The protected `backend` of a `Job`. Only its `moveToDelayed` also writes fields of the job. */
interface Backend {
  moveToDelayed(
    id: unknown,
    now: number,
    delayMs: number,
    token: string | undefined,
    options: object,
  ): Promise<unknown>;
}

/** What the processor uses of a `Job` of BullMQ. */
export interface QueueJob {
  readonly queueName: string;
  readonly queueQualifiedName?: string | undefined;
  readonly name: string;
  // biome-ignore lint/suspicious/noExplicitAny: the default of BullMQ, for handlers that name no type
  readonly data: any;
  readonly parentKey?: string | undefined;
  readonly id?: string | undefined;
  readonly failedReason?: string | undefined;
  readonly attemptsStarted?: number | undefined;
  moveToDelayed(timestamp: number, token?: string): Promise<void>;
}

/** Options of {@link processor}. */
export interface ProcessorOptions<Job> extends KeyedOptions<[job: Job]> {
  /** Queues of this name do the same work under every prefix. Default: a job fails if another has executed its key. */
  sharedKeys?: boolean | undefined;
}

/**
 * Returns a processor that calls `handler` once for a key, which begins with the names of the queue and of the job. A
 * job that has to wait is delayed, and keeps its attempts. After an exception of the handler, except `NotNow`, the key is
 * held, and the job waits until it is resolved. If the work is `repeatable`, the exception uses one attempt instead.
 *
 * @example new Worker("orders", processor(client, { endpoint: "charge", key: (job) => job.data.id }, charge), options);
 */
export function processor<Job extends QueueJob, Value>(
  client: Client,
  options: ProcessorOptions<Job>,
  handler: (job: Job, execution: Execution, token?: string, signal?: AbortSignal) => Value | Promise<Value>,
): (job: Job, token?: string, signal?: AbortSignal) => Promise<Value | undefined> {
  if (typeof client?.consume !== "function" || typeof options?.key !== "function" || typeof handler !== "function")
    throw new TypeError("an argument is missing: write processor(client, { key: (job) => job.data.id }, handler)");
  checkEager(handler);
  const { key: partsOf, payload = (job) => job.data, sharedKeys, ...rest } = options;
  const keyOf = (job: Job) => {
    try {
      return keyFromParts(job.queueName, job.name, ...[partsOf(job)].flat());
    } catch (error) {
      throw namedError("UnrecoverableError", error);
    }
  };
  return async (job, token, signal) => {
    let begun: Execution | undefined;
    const effect = async (execution: Execution) => {
      begun = execution;
      try {
        return await handler(job, execution, token, signal);
      } catch (error) {
        const { name = "", message } = (error ?? {}) as Partial<Error>;
        execution.expectsRetry = POSTPONING_ERRORS.includes(name) || message === RATE_LIMIT_MESSAGE;
        throw error;
      }
    };
    const queue = job.queueQualifiedName;
    const onOtherQueue = (first: string) => {
      if (sharedKeys) return;
      const problem = `the job of ${queue} was not executed, because ${first} has executed its key`;
      const advice =
        "give each queue its own tenant or key, or set sharedKeys if both do the same work. " +
        "Under a new tenant or key an earlier job runs again without a flag, so first let the queue finish its jobs: " +
        "see docs/guides/keys.md#change-the-identity-of-keys";
      throw namedError("UnrecoverableError", `${problem}: ${advice}`);
    };
    const decision = await client.consume(keyOf(job), payload(job), effect, { ...rest, queue, onOtherQueue });
    if (decision.reason === "replay_unavailable") {
      const { reason: outcome, withheld } = decision;
      // The parent in a flow would take the missing value for the result. Any other job is done without one.
      if (job.parentKey)
        throw namedError("UnrecoverableError", new NoResultError({ outcome, ...(withheld && { withheld }) }));
      client.log("a job is replayed without its result", { queue: job.queueName, withheld });
    }
    if (decision.action === "acknowledge") return decision.value;
    const { reason, error } = decision;
    // A handler that has postponed its job has moved it already, or BullMQ does so now.
    if (reason === "handler_failed" && (decision.action === "later" || begun?.expectsRetry)) throw error;
    if (decision.action === "dead_letter" && !NEEDS_VERDICT.includes(reason))
      throw namedError("UnrecoverableError", error);
    if (decision.action === "later" && (reason === "store_failed" || reason === "outcome_unknown"))
      client.log("a job is delayed", { queue: job.queueName, reason, error: `${error}` });
    const delaying =
      decision.action === "later"
        ? job.moveToDelayed(Date.now() + (isPause(error) ? PAUSED_DELAY_MS : decision.delayMs), token)
        : waitForVerdict(client, job, token, error, begun !== undefined);
    // BullMQ would count this error as an attempt. A job that stays active stalls instead, and is delivered again.
    await delaying.catch((failure) => {
      client.log("a job was not delayed", { queue: job.queueName, error: `${failure}` });
    });
    throw namedError("DelayedError", error);
  };
}

/** Delays a job whose key is held. `isNew`: this delivery has thrown `error`, which BullMQ reports nowhere. */
async function waitForVerdict(
  client: Client,
  job: QueueJob,
  token: string | undefined,
  error: unknown,
  isNew: boolean,
) {
  const { backend } = job as { backend?: Backend };
  const [, last = 0] = HELD_REASON.exec(job.failedReason ?? "") ?? [];
  // The job of a sandboxed processor has no backend, so its pauses grow with all of its deliveries.
  const grown = backend ? 2 * Number(last) : 2 ** ((job.attemptsStarted ?? 1) + 1);
  const pauseS = Math.min(Math.max(isNew ? 0 : grown, FIRST_HELD_PAUSE_S), MAX_HELD_PAUSE_S);
  const fields = { queue: job.queueName, id: job.id, pauseS, ...(isNew && { error }) };
  client.log("the key of a job is held, so the job waits for a verdict", fields);
  if (!backend) return job.moveToDelayed(Date.now() + pauseS * 1000, token);
  const cause = isNew ? `${error}. The job may have had its effect. ${HELD_ADVICE}` : `${error}`;
  const earlier = !isNew && last ? job.failedReason?.replace(HELD_REASON, "") : undefined;
  const failedReason = `the job waits ${pauseS} s for a verdict${earlier ?? `: ${cause}`}`;
  // `stc` counts the stalls. With the default `maxStalledCount`, a second killed worker would fail the job.
  const options = { skipAttempt: true, fieldsToUpdate: { failedReason, stc: 0 } };
  await backend.moveToDelayed(job.id, Date.now(), pauseS * 1000, token, options);
}

function namedError(name: string, cause: unknown): Error {
  return Object.assign(new Error(`${cause}`, { cause }), { name });
}
