// The client, sagas and outgoing calls. The middleware of each framework is an entry point of its own.

export { Client, type Compensation, type KeyedOptions, type Ran, type Recovery } from "./client/client.js";
export type { Decision, LaterReason } from "./client/decision.js";
export { HoldfastError } from "./client/errors.js";
export type { Grant } from "./client/grant.js";
export { type ErrorFilter, NoResultError, type RunOptions, type SagaRan } from "./client/job.js";
export type { ClientOptions, TlsOptions } from "./client/options.js";
export type { Begun, ClaimOutcome, Outcome } from "./client/store-client.js";
export * from "./client/types.js";
export { currentExecution, type DispositionOptions, type Execution, executionOf } from "./execution.js";
export { endpointName } from "./http/headers.js";
export type { KeyOptions } from "./http/key-source.js";
export type { Disposition, RuleOptions } from "./http/rules.js";
export type { UnverifiedWebhookOptions, WebhookOptions } from "./http/webhook.js";
export {
  childKey,
  KeyError,
  type KeyPart,
  keyFromParts,
  parseKey,
  scopedKey,
  type TaggedKey,
  uuidKey,
} from "./keys.js";
export type { Log } from "./log.js";
export type { MiddlewareOptions, RequestEvent, Settling, Verdict } from "./middleware/options.js";
export * from "./outgoing/fetch.js";
export type { RetryOptions } from "./retry.js";
export type { SagaContext, SagaFunction, StepContext } from "./saga/attempt.js";
export { Saga } from "./saga/saga.js";
export { NotNow, Refused } from "./saga/signals.js";
