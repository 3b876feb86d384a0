// The processor for BullMQ. It imports nothing of BullMQ, which recognizes its own errors by their names.

import type { Client, KeyedOptions } from "../client/client.js";
import { HELD_ADVICE, NoResultError } from "../client/job.js";
import { checkEager } from "../client/results.js";
import type { Execution } from "../execution.js";
import { keyFromParts } from "../keys.js";

/** With these a handler says that it has postponed its job. BullMQ knows a rate limit by its message. */
const POSTPONING_ERRORS = ["DelayedError", "WaitingError", "WaitingChildrenError"];
const RATE_LIMIT_MESSAGE = "bullmq:rateLimitExceeded";

/** What the processor uses of a `Job` of BullMQ. */
export interface QueueJob {
  readonly queueName: string;
  readonly queueQualifiedName?: string | undefined;
  readonly name: string;
  // biome-ignore lint/suspicious/noExplicitAny: the default of BullMQ, for handlers that name no type
  readonly data: any;
  readonly parentKey?: string | undefined;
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
 * held and the job fails at once. If the work is `repeatable`, the exception uses one attempt instead.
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
    const effect = async (execution: Execution) => {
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
    if (decision.action === "dead_letter")
      throw reason === "handler_failed" ? heldError(error) : namedError("UnrecoverableError", error);
    if (reason === "handler_failed") throw error;
    if (reason === "store_failed" || reason === "outcome_unknown")
      client.log("a job is delayed", { queue: job.queueName, reason, error: `${error}` });
    // BullMQ would count this error as an attempt. A job that stays active stalls instead, and is delivered again.
    await job.moveToDelayed(Date.now() + decision.delayMs, token).catch((failure) => {
      client.log("a job was not delayed", { queue: job.queueName, error: `${failure}` });
    });
    throw namedError("DelayedError", error);
  };
}

/** A job that its handler has moved cannot fail any more. It does when it is delivered again, with the same advice. */
function heldError(cause: unknown): unknown {
  if (POSTPONING_ERRORS.includes((cause as Error | undefined)?.name ?? "")) return cause;
  const message = `${cause}. The job may have had its effect, so it is not retried. ${HELD_ADVICE}`;
  return Object.assign(namedError("UnrecoverableError", cause), { message });
}

function namedError(name: string, cause: unknown): Error {
  return Object.assign(new Error(`${cause}`, { cause }), { name });
}
