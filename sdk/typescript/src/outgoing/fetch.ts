// A `fetch` whose calls are safe to retry: one key for an operation, kept for all of its sends.

import { currentScope, type Scope } from "../execution.js";
import { REPEATS_CALL } from "../http/key-advice.js";
import { childKey, isChildKey, isUuidKey, parseKey, quoteKey, uuidV7 } from "../keys.js";
import { randomBytes } from "../platform/bytes.js";
import { now } from "../platform/clock.js";
import { after, sleep } from "../platform/timers.js";
import { backoffMs, checkAtLeast, RetryBudget, type RetryOptions, retrySettings } from "../retry.js";
import { retryDelayMs } from "./advice.js";
import { setKeyOfError, withKeyOnAbort } from "./error-keys.js";
import { stepKeysOf } from "./step-keys.js";
import { type Sent, UnansweredRequests } from "./unanswered.js";

export { isFinal } from "./advice.js";
export { keyOfError } from "./error-keys.js";

/** Hosts that have a budget. The one that was used least recently loses it. */
const MAX_HOSTS = 1024;
/** Methods that are safe to repeat without a key (RFC 9110 section 9.2.2). */
const IDEMPOTENT_METHODS = ["GET", "HEAD", "OPTIONS", "PUT", "DELETE"];
const KEY_HEADER = "idempotency-key";
const OWN_KEY =
  "an outgoing call has a key of its own: if that is random, as in Stripe's library, the next attempt repeats the call, " +
  `so pass execution.child(step) as its key. ${REPEATS_CALL}`;

const SECOND_CALL =
  "so it would have the key of the first call, and get that one's response: give it a name of its own with the option step";

/** The hosts for which `OWN_KEY` was logged. */
const reportedHosts = new Set<string>();

/** Options of {@link createFetch}. The retry budget applies to each host. */
export interface FetchOptions extends RetryOptions {
  /** Sends the requests. Default: the global `fetch`. */
  fetch?: typeof fetch | undefined;
  /** The methods that get a key. Default: POST and PATCH. */
  methods?: readonly string[] | undefined;
  /** A response with a longer `Retry-After` is returned instead of waited for. Default: 60,000. */
  maxRetryAfterMs?: number | undefined;
  /** Limit of one send, until the head of its response. Default: none. */
  attemptTimeoutMs?: number | undefined;
}

/** The options of `fetch`, and two that choose the key. */
export interface IdempotentInit extends RequestInit {
  /** The key of the operation. Pass one that you have stored, if the operation must survive this process. */
  key?: string | undefined;
  /** Within an execution: the name that the key is derived from. Default: method and URL, without the query, which only one call may have. */
  step?: string | undefined;
}

export type IdempotentFetch = (input: string | URL | Request, init?: IdempotentInit) => Promise<Response>;

/** No send got a response, so the operation may have been executed. Like the errors of `fetch` it is a `TypeError`. */
export class NoResponseError extends TypeError {
  override readonly name = "NoResponseError";
  /** The value of `Idempotency-Key`, if one was sent: a later retry has to send it too. */
  readonly key: string | undefined;

  constructor(sends: number, key: string | undefined, cause: unknown) {
    super(`no response after ${sends} of the request's sends: retry with the same key`, { cause });
    this.key = key;
    setKeyOfError(this, key);
  }
}

/** Makes the key of a new operation: a UUID of version 7. */
export function newKey(): string {
  return uuidV7(Date.now(), randomBytes(10));
}

/**
 * Returns a `fetch` that adds an `Idempotency-Key`, and repeats a request after a network error or a response that
 * invites it. Within an execution or a saga step, the child key, the fencing token and the trace go along.
 *
 * Use it only for services that honour the key: any other executes each send.
 */
export function createFetch(options: FetchOptions = {}): IdempotentFetch {
  const { attempts, backoff, retryBudget } = retrySettings(options);
  const { maxRetryAfterMs = 60_000, attemptTimeoutMs, fetch: fetcher = (...args) => fetch(...args) } = options;
  checkAtLeast(0, { maxRetryAfterMs, attemptTimeoutMs: attemptTimeoutMs ?? 0 });
  const methods = (options.methods ?? ["POST", "PATCH"]).map((method) => method.toUpperCase());
  const budgets = new Map<string, RetryBudget>();
  const budgetOf = (host: string) => {
    const budget = budgets.get(host) ?? new RetryBudget(retryBudget, now());
    budgets.delete(host);
    budgets.set(host, budget);
    if (budgets.size > MAX_HOSTS) budgets.delete(budgets.keys().next().value as string);
    return budget;
  };
  const unanswered = new UnansweredRequests();

  const sendWithRetries = async ({ input, init, signal, host, isRepeatable }: Call): Promise<Response> => {
    const budget = budgetOf(host);
    budget.recordSend();
    for (let sends = 1; ; sends++) {
      const result = await sendOnce(
        (limited) => fetcher(input, { ...init, signal: limited }),
        signal,
        attemptTimeoutMs,
      );
      const delayMs = "error" in result ? 0 : retryDelayMs(result, Date.now());
      const mayRetry = isRepeatable && sends < attempts && delayMs !== undefined && delayMs <= maxRetryAfterMs;
      if (!mayRetry || !budget.tryResend(now())) {
        if ("error" in result)
          throw new NoResponseError(sends, init.headers.get(KEY_HEADER) ?? undefined, result.error);
        return result;
      }
      if ("body" in result) result.body?.cancel().catch(() => {});
      await sleep(delayMs + backoffMs(backoff, sends - 1, Math.random()), signal);
    }
  };

  /** Without a key, the request gets that of an equal one which had no final answer, or else a new one. */
  const sendWithKey = async (call: Call, request: Request, needsKey: boolean, form: FormData | undefined) => {
    const { init, signal } = call;
    const { headers, body } = init;
    const send = () => sendWithRetries(call);
    const own = headers.get(KEY_HEADER);
    if (own === null && !needsKey) return send();
    if (own !== null) unanswered.forget(own);
    const [method, url] = [request.method, new URL(request.url)];
    const sent = own === null && call.isRepeatable && { method, url, headers, body: form ?? (body as Sent["body"]) };
    const taken = sent ? await unanswered.takeKey(sent) : undefined;
    const key = own ?? taken?.key ?? newKey();
    headers.set(KEY_HEADER, key);
    const watched = sent ? () => unanswered.watch(taken ?? { key }, sent, signal, send) : send;
    return signal ? withKeyOnAbort(signal, key, watched) : watched();
  };

  return async (input, { key, step, ...given } = {}) => {
    const request = new Request(input, given);
    const [url, method, headers] = [new URL(request.url), request.method.toUpperCase(), new Headers(request.headers)];
    const [scope, target] = [currentScope(), `${method} ${url.origin}${url.pathname}`];
    const signal = given.signal ?? (typeof input === "object" && "signal" in input ? input.signal : undefined);
    const wantsKey = key !== undefined || step !== undefined || methods.includes(method);
    if (key === undefined) checkOwnKey(headers, url.host);
    const needsKey = wantsKey && key === undefined && !headers.has(KEY_HEADER);
    addHeaders(headers, wantsKey && { key, step, target }, scope);
    const endCall = scope && needsKey && step === undefined ? beginCall(scope, target, signal) : undefined;
    const stepKeys = needsKey ? stepKeysOf(scope, step, target) : undefined;
    if (stepKeys) headers.set(KEY_HEADER, stepKeys.current);
    let response: Response | undefined;
    try {
      const body = await repeatableBody(request, given.body);
      const isRepeatable =
        body !== undefined && (wantsKey || headers.has(KEY_HEADER) || IDEMPOTENT_METHODS.includes(method));
      const init = { ...given, headers, body: body === undefined ? request.body : body };
      const form = given.body instanceof FormData ? given.body : undefined;
      const call = { input, init, signal, host: url.host, isRepeatable };
      response = await sendWithKey(call, request, wantsKey, form);
      while (isRepeatable && stepKeys?.tryNext(headers.get(KEY_HEADER), response)) {
        response.body?.cancel().catch(() => {});
        headers.set(KEY_HEADER, stepKeys.current);
        response = await sendWithKey(call, request, wantsKey, form);
      }
      if (scope?.execution && response.status >= 400)
        scope.execution.receivedStatuses = new Set(scope.execution.receivedStatuses).add(response.status);
      return response;
    } finally {
      endCall?.(response);
    }
  };
}

interface Call {
  input: string | URL | Request;
  init: RequestInit & { headers: Headers };
  signal: AbortSignal | undefined;
  host: string;
  isRepeatable: boolean;
}

interface Naming {
  key: string | undefined;
  step: string | undefined;
  target: string;
}

/** A library's random key looks like a stable one of the application, so neither is replaced. */
function checkOwnKey(headers: Headers, host: string): void {
  const execution = currentScope()?.execution;
  // No attempt follows one whose key is held, except to resume a saga.
  if (!execution || (execution.holds && !execution.saga)) return;
  const key = headers.get(KEY_HEADER)?.replaceAll('"', "");
  if (!key || key === execution.key || isChildKey(key) || isUuidKey(key) || reportedHosts.has(host)) return;
  if (reportedHosts.size === MAX_HOSTS) reportedHosts.clear();
  reportedHosts.add(host);
  execution.log(OWN_KEY, { host });
}

/**
 * Throws if a call with this default name is in flight or has succeeded: two equal gift cards would be one. A call that
 * is repeated after a failure keeps its key. Returns the function that records the end of the call.
 */
function beginCall(scope: Scope, name: string, signal: AbortSignal | undefined): (response?: Response) => void {
  scope.calls ??= new Map();
  const [calls, call] = [scope.calls, { signal }];
  const earlier = calls.get(name);
  if (earlier && !earlier.signal?.aborted) throw new Error(`this is a second call of ${name}, ${SECOND_CALL}`);
  calls.set(name, call);
  return (response) => {
    const hasSucceeded = response && (response.status < 300 || [301, 302, 303].includes(response.status));
    if (hasSucceeded) calls.set(name, { signal: undefined });
    else if (calls.get(name) === call) calls.delete(name);
  };
}

/** Adds what the caller has not set itself, but for a random key. */
function addHeaders(headers: Headers, naming: Naming | false, scope: Scope | undefined): void {
  const { execution, stepKey } = scope ?? {};
  const added: Record<string, string> = { ...execution?.trace };
  if (execution) added["holdfast-fencing-token"] = `${execution.fencing}`;
  if (naming && naming.key !== undefined) {
    parseKey(naming.key);
    headers.set(KEY_HEADER, naming.key.startsWith('"') ? quoteKey(naming.key) : naming.key);
  }
  const parent = stepKey ?? execution?.key;
  if (naming && parent !== undefined) {
    const own = naming.step === undefined ? stepKey : undefined;
    added[KEY_HEADER] = quoteKey(own ?? childKey(parent, naming.step ?? naming.target));
  }
  for (const [name, value] of Object.entries(added)) if (!headers.has(name)) headers.set(name, value);
}

/** The body in a form that gives the same bytes in every send, such as a form with one boundary. A stream has none. */
async function repeatableBody(request: Request, given: RequestInit["body"]): Promise<string | Blob | null | undefined> {
  if (typeof given === "string" || given instanceof Blob) return given;
  if (given && ("getReader" in given || Symbol.asyncIterator in given)) return undefined;
  // Some browsers have no `Request.body`, so an empty body is recognized by its length.
  if (request.body === null || request.method === "GET" || request.method === "HEAD") return null;
  const bytes = await request.arrayBuffer();
  return bytes.byteLength > 0 || request.body ? new Blob([bytes]) : null;
}

/** Returns the response or the network error. An abort by the caller is thrown. */
async function sendOnce(
  send: (signal: AbortSignal | null) => Promise<Response>,
  signal: AbortSignal | undefined,
  limitMs: number | undefined,
): Promise<Response | { error: unknown }> {
  const timeout = new AbortController();
  const expire = () => timeout.abort(new DOMException(`no response in ${limitMs} ms`, "TimeoutError"));
  const cancelTimer = limitMs === undefined ? undefined : after(limitMs, expire);
  try {
    if (limitMs === undefined) return await send(signal ?? null);
    return await send(signal ? AbortSignal.any([signal, timeout.signal]) : timeout.signal);
  } catch (error) {
    signal?.throwIfAborted();
    return { error };
  } finally {
    cancelTimer?.();
  }
}
