// The middleware without a framework: classifies a request, and passes, refuses, observes or protects it.

import { COMPLETION_LIMIT_MS } from "../client/lease.js";
import type { StoreClient } from "../client/store-client.js";
import { isKeyedWrite, isSafeMethod } from "../http/admission.js";
import { endpointName, keyHeaderOf } from "../http/headers.js";
import { CHANGES_KEYS } from "../http/key-advice.js";
import { type KeySource, keySourceOf } from "../http/key-source.js";
import { DEFAULT_PAGES, OVERLOADED, type Refusal } from "../http/refusals.js";
import { checkRuleOptions, resolveRules } from "../http/rules.js";
import { withWebhookDefaults } from "../http/webhook.js";
import { scopedKey } from "../keys.js";
import { everyMinute, onceEach } from "../log.js";
import { now } from "../platform/clock.js";
import { untilGivenUp, within } from "../platform/timers.js";
import { checkAtLeast } from "../retry.js";
import type { TrafficReporter } from "../traffic/reporter.js";
import { MemoryBudget } from "./buffering.js";
import { ContractCache } from "./contracts.js";
import type { Exchange } from "./exchange.js";
import { type Identification, identify } from "./identification.js";
import type { MiddlewareOptions, RequestEvent, Settling } from "./options.js";
import { ProtectedRequest } from "./protected-request.js";
import { RequestContext, type Shared } from "./request-context.js";
import { RequestCount } from "./request-count.js";
import { observe } from "./shadow.js";

const STOP_LIMIT_MS = 10_000;
/** Limit for extending the leases of executions that a stop did not wait for. */
const ABANDON_LIMIT_MS = 2000;
/** An outage fails every request, and is logged once in this time. */
const ERROR_LOG_PAUSE_MS = 10_000;
/** The periods of traffic reports that the store accepts. */
const MIN_REPORT_PERIOD_MS = 100;
const MAX_REPORT_PERIOD_MS = 60_000;
/** They are counted even if they are not protected. */
const CHANGING_METHODS = ["POST", "PUT", "PATCH", "DELETE"];
const HIDDEN_PATH =
  "the policy of a request's path is not in force for a webhook: add the endpoint's name to that policy";
const UNNAMED_WEBHOOK =
  "a webhook with a sender needs an endpoint: give it a name that no other receiver of the tenant has. " +
  "One that is in use keeps its present name, such as POST /hooks/stripe, so that earlier events stay known";

/** A request that passes several middlewares is counted by the first one. */
const counted = new WeakSet<object>();

export class Middleware<Request extends object> implements Settling {
  readonly #options: MiddlewareOptions<Request>;
  readonly #shared: Shared;
  readonly #source: KeySource | undefined;
  /** The requests that this middleware has seen, if it chooses their keys in its own way. */
  readonly #handled: WeakSet<Request> | undefined;
  readonly #methods: readonly string[];
  readonly #limits: { maxProtected: number; maxObserved: number };
  /** Paths may contain ids, and must not evict the contracts of names. */
  readonly #pathContracts: ContractCache;
  readonly #reporter: TrafficReporter | undefined;
  readonly #protected = new Map<ProtectedRequest, Promise<unknown>>();
  #observed = 0;
  #errorLoggedAt = Number.NEGATIVE_INFINITY;

  constructor(client: StoreClient, options: MiddlewareOptions<Request>) {
    if (typeof client?.reserve !== "function") throw new TypeError("the first argument is not a Client");
    const {
      requestLimitMs = 30_000,
      silenceMs = 1000,
      recordLimitMs = 5000,
      pages = DEFAULT_PAGES,
      challenge,
    } = options;
    const { maxBufferedBytes = 256 * 1024 * 1024, maxProtected = 16_384, maxObserved = 1024 } = options;
    const times = { requestLimitMs, silenceMs, recordLimitMs };
    this.#limits = { maxProtected, maxObserved };
    checkAtLeast(0, { ...times, ...this.#limits, maxBufferedBytes });
    checkTypes(options);
    if (typeof options.rules === "object") checkRuleOptions(options.rules);
    if (/[^ -~]/.test(pages + (challenge ?? ""))) throw new TypeError("pages and challenge must be printable ASCII");
    this.#options = options;
    this.#source = keySourceOf(options.key, options.webhook);
    // Two services that receive one event at the same path would share its key, and the second would skip it.
    if (this.#source?.webhook && !options.endpoint) throw new TypeError(UNNAMED_WEBHOOK);
    this.#handled = (options.webhook ?? options.scope ?? options.key) && new WeakSet();
    this.#reporter = reporterOf(client, options);
    this.#methods = (options.methods ?? ["POST", "PATCH"]).map((method) => method.toUpperCase());
    const contracts = new ContractCache(client);
    this.#pathContracts = new ContractCache(client);
    const budgets = { requests: new MemoryBudget(maxBufferedBytes), responses: new MemoryBudget(maxBufferedBytes) };
    const report = (event: RequestEvent) => this.#report(event);
    this.#shared = {
      client,
      contracts,
      pages,
      challenge,
      releaseFor: options.releaseFor,
      idHeaders: this.#source?.headers ?? [],
      logFailure: (message, fields) => this.#logFailure(message, fields),
      ...times,
      ...budgets,
      report,
      warnOnce: onceEach(client.log),
      warnOfEndpoint: everyMinute(client.log),
    };
  }

  /**
   * Whether a request passes without a look at it. One that another middleware executes does, except at a webhook: a
   * caller could avoid the verification by sending a key. Throws if `scope` or `key` would have no effect.
   */
  ignores(request: Request, method: string, isExecuted: boolean): boolean {
    if (isSafeMethod(method) && !this.#methods.includes(method)) return true;
    if (!isExecuted) return false;
    if (this.#handled?.has(request) ?? true) return true;
    if (this.#options.webhook) return false;
    throw new TypeError(
      `earlier idempotency middleware has chosen the key: exclude this route from it. That ${CHANGES_KEYS}`,
    );
  }

  /**
   * Resolves when nothing is left to do for the request, which may be after its response. Rejects only before the
   * application was called, with the exception of one of its callbacks.
   */
  async handle(exchange: Exchange<Request>): Promise<void> {
    this.#handled?.add(exchange.request);
    const { tenant, context, isMethodProtected } = await this.#contextOf(exchange);
    let reporting: Promise<void> | undefined;
    try {
      const identification = await identify(context, this.#source, isMethodProtected);
      const isCounted = isMethodProtected || CHANGING_METHODS.includes(exchange.method);
      if (this.#reporter && isCounted && !counted.has(exchange.request)) {
        counted.add(exchange.request);
        reporting = this.#reporter.wake();
        context.count = new RequestCount(this.#reporter, context, tenant ?? "", identification.found);
      }
      await this.#serve(exchange, context, tenant, identification);
    } finally {
      context.freeBody();
    }
    await reporting;
  }

  async settle(limitMs: number = STOP_LIMIT_MS): Promise<number> {
    const until = now() + limitMs;
    while (this.#protected.size > 0 && now() < until)
      await within(until - now(), Promise.all(this.#protected.values()));
    const left = [...this.#protected.keys()];
    await within(ABANDON_LIMIT_MS, Promise.all(left.map((request) => request.abandon())));
    await this.#reporter?.stop();
    return left.length;
  }

  async #serve(
    exchange: Exchange<Request>,
    context: RequestContext,
    tenant: string | undefined,
    { admitted, unverified }: Identification,
  ): Promise<void> {
    const { rules } = context;
    if (unverified) return context.refuse(unverified);
    if (!admitted) {
      if (this.#methods.includes(exchange.method) && rules.stage !== "off") context.report("no-key");
      else context.count?.addVerdict("passed");
      return exchange.pass();
    }
    if ("code" in admitted) return this.#turnDown(context, admitted);
    const scope = tenant && (await this.#scopeOf(exchange.request, context.endpoint));
    if (!tenant || scope === "") return this.#turnDown(context, { code: "tenant-missing" });
    if (!rules.webhook) context.caller = await this.#callerOf(exchange);
    const consumed = context.checkBody();
    if (consumed) return this.#turnDown(context, consumed);
    context.keyLine = admitted.line;
    context.isScoped = Boolean(scope);
    const key = scope ? scopedKey(scope, admitted.key) : admitted.key;
    if (rules.stage === "observe") return this.#observe(context, tenant, key);
    await this.#protect(context, tenant, key);
  }

  /** `undefined` if keys have no scope; empty if the request needs one and has none. */
  async #scopeOf(request: Request, endpoint: string): Promise<string | undefined> {
    const { scope: scopeOf, webhook } = this.#options;
    if (!scopeOf) return webhook ? endpoint : undefined;
    const scope = (await scopeOf(request)) ?? "";
    // All objects would have the same text, and so share their keys.
    if (typeof scope !== "string")
      throw new TypeError(`the result of scope has the type ${typeof scope}: return a string`);
    return scope && webhook ? `${endpoint} ${scope}` : scope;
  }

  /** `undefined` for an anonymous caller. */
  async #callerOf(exchange: Exchange<Request>): Promise<string | undefined> {
    const { caller: callerOf } = this.#options;
    if (!callerOf) return exchange.authenticatedCaller();
    const id = (await callerOf(exchange.request)) ?? "";
    // All objects would have the same text, and so be one caller.
    if (typeof id !== "string" && typeof id !== "bigint" && !Number.isSafeInteger(id))
      throw new TypeError(`the result of caller has the type ${typeof id}: return a string or an integer`);
    return `${id}` || undefined;
  }

  async #contextOf(exchange: Exchange<Request>) {
    const { request, method, target } = exchange;
    const { defaultTenant } = this.#shared.client;
    const { tenant: tenantOf = defaultTenant, endpoint: endpointOf, rules: rulesOf = {} } = this.#options;
    const tenant = typeof tenantOf === "function" ? await tenantOf(request) : tenantOf;
    const named = typeof endpointOf === "function" ? endpointOf(request) : endpointOf;
    const pathName = endpointName(method, target.split("?", 1)[0] ?? "");
    const endpoint = named ?? pathName;
    const options = typeof rulesOf === "function" ? rulesOf({ tenant, endpoint, request }) : rulesOf;
    if (options !== rulesOf) checkRuleOptions(options);
    const isMethodProtected =
      this.#methods.includes(method) ||
      isKeyedWrite(exchange, this.#source?.headers ?? [keyHeaderOf(options.profile ?? "default")]);
    const needsContract = tenant && options.stage !== "off" && isMethodProtected;
    const contract = needsContract ? await this.#shared.contracts.get(tenant, endpoint, options.stage) : undefined;
    const webhook = this.#options.webhook && (this.#source?.webhook ? "signed" : "unverified");
    if (webhook && tenant && pathName !== endpoint) {
      const policy = await this.#pathContracts.holdingPolicyOf(tenant, pathName, contract, options.stage);
      if (policy) this.#shared.warnOnce(HIDDEN_PATH, { endpoint, policy });
    }
    const rules = resolveRules(contract, webhook ? withWebhookDefaults(options) : options, webhook);
    return { tenant, isMethodProtected, context: new RequestContext(this.#shared, exchange, endpoint, rules) };
  }

  /** Refuses a request, or at the stage `observe` only counts the refusal. */
  #turnDown(context: RequestContext, refusal: Refusal): void {
    if (context.rules.stage === "observe") {
      context.report(refusal.code);
      context.exchange.pass();
    } else context.refuse(refusal);
  }

  async #observe(context: RequestContext, tenant: string, key: string): Promise<void> {
    if (this.#observed >= this.#limits.maxObserved) {
      context.report("unseen");
      return context.exchange.pass();
    }
    this.#observed++;
    await observe(context, tenant, key).catch((error) => this.#logDefect(error));
    this.#observed--;
  }

  async #protect(context: RequestContext, tenant: string, key: string): Promise<void> {
    const { rules } = context;
    const compared = await context.bufferBody();
    if ("code" in compared) return context.refuse(compared);
    if (this.#protected.size >= this.#limits.maxProtected) return context.refuse(OVERLOADED);
    const request = new ProtectedRequest(context, context.reserveCall(tenant, key, compared), compared.partial);
    const running = request.run().catch((error) => this.#logDefect(error));
    // A handler that never responds has lost its key long before this limit, and must not keep its place for ever.
    const ended = untilGivenUp(rules.waitMs + rules.workLimitMs + 2 * COMPLETION_LIMIT_MS, running);
    this.#protected.set(
      request,
      ended.finally(() => this.#protected.delete(request)),
    );
    await ended;
  }

  #report(event: RequestEvent): void {
    const { onVerdict } = this.#options;
    const { log } = this.#shared.client;
    try {
      onVerdict?.(event);
    } catch (error) {
      log("onVerdict threw", { error });
    }
    if (onVerdict || event.error === undefined || event.verdict === "key-invalid") return;
    const fields = { endpoint: event.endpoint, verdict: event.verdict, error: `${event.error}` };
    this.#logFailure("a call to the store failed", fields);
  }

  #logFailure(message: string, fields: Record<string, unknown>): void {
    if (now() - this.#errorLoggedAt < ERROR_LOG_PAUSE_MS) return;
    this.#errorLoggedAt = now();
    this.#shared.client.log(message, fields);
  }

  #logDefect(error: unknown): void {
    this.#shared.client.log("the idempotency middleware failed", { error });
  }
}

/** Throws at the start for what would otherwise fail every request, or be ignored. */
function checkTypes(options: MiddlewareOptions<never>): void {
  const { tenant, endpoint, scope, caller, rules, onVerdict, releaseFor } = options;
  const isAbsentOrFunction = (value: unknown) => value === undefined || typeof value === "function";
  for (const [name, value] of Object.entries({ tenant, endpoint }))
    if (!isAbsentOrFunction(value) && (typeof value !== "string" || !value))
      throw new TypeError(`${name} is not valid: pass a name or a function`);
  for (const [name, value] of Object.entries({ scope, caller }))
    if (!isAbsentOrFunction(value))
      throw new TypeError(`${name} is no function: pass one that returns the authenticated caller of a request`);
  if (!isAbsentOrFunction(rules) && typeof rules !== "object")
    throw new TypeError('rules is not valid: pass an object such as { stage: "strict" }, or a function');
  if (!isAbsentOrFunction(onVerdict)) throw new TypeError("onVerdict is not valid: pass a function");
  const filters: readonly unknown[] = Array.isArray(releaseFor) ? releaseFor : [releaseFor];
  const isBareClass = typeof releaseFor === "function" && releaseFor.prototype instanceof Error;
  if (isBareClass || !filters.every(isAbsentOrFunction))
    throw new TypeError("releaseFor is not valid: pass a list of classes, or a function of the error");
  for (const [name, value] of Object.entries({ endpoint, rules, releaseFor }))
    if (value?.constructor.name === "AsyncFunction")
      throw new TypeError(`${name} is an async function, which the middleware does not await: omit async`);
}

function reporterOf(client: StoreClient, options: MiddlewareOptions<never>): TrafficReporter | undefined {
  const { reportTraffic = true, reportPeriodMs: periodMs = MAX_REPORT_PERIOD_MS } = options;
  if (!(periodMs >= MIN_REPORT_PERIOD_MS && periodMs <= MAX_REPORT_PERIOD_MS)) {
    throw new RangeError(`reportPeriodMs is ${periodMs}: pass ${MIN_REPORT_PERIOD_MS} to ${MAX_REPORT_PERIOD_MS}`);
  }
  return reportTraffic ? client.trafficReporter(Math.round(periodMs)) : undefined;
}
