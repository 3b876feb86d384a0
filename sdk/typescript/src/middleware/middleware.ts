// The middleware without a framework: classifies a request, and passes, refuses, observes or protects it.

import { COMPLETION_LIMIT_MS } from "../client/lease.js";
import type { StoreClient } from "../client/store-client.js";
import { admit, isSafeMethod, type KeyHeader } from "../http/admission.js";
import { endpointName } from "../http/headers.js";
import { DEFAULT_PAGES, OVERLOADED, type Refusal } from "../http/refusals.js";
import { checkRuleOptions, resolveRules } from "../http/rules.js";
import { now } from "../platform/clock.js";
import { untilGivenUp, within } from "../platform/timers.js";
import { checkAtLeast } from "../retry.js";
import type { TrafficReporter } from "../traffic/reporter.js";
import { bufferRequest, MemoryBudget } from "./buffering.js";
import { ContractCache } from "./contracts.js";
import type { Exchange } from "./exchange.js";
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

/** A request that passes several middlewares is counted by the first one. */
const counted = new WeakSet<object>();

export class Middleware<Request extends object> implements Settling {
  readonly #options: MiddlewareOptions<Request>;
  readonly #shared: Shared;
  readonly #methods: readonly string[];
  readonly #limits: { maxProtected: number; maxObserved: number };
  readonly #contracts: ContractCache;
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
    if (typeof options.rules === "object") checkRuleOptions(options.rules);
    if (/[^ -~]/.test(pages + (challenge ?? ""))) throw new TypeError("pages and challenge must be printable ASCII");
    this.#options = options;
    this.#reporter = reporterOf(client, options);
    this.#methods = (options.methods ?? ["POST", "PATCH"]).map((method) => method.toUpperCase());
    this.#contracts = new ContractCache(client);
    const budgets = { requests: new MemoryBudget(maxBufferedBytes), responses: new MemoryBudget(maxBufferedBytes) };
    this.#shared = { client, pages, challenge, ...times, ...budgets, report: (event) => this.#report(event) };
  }

  /** Whether requests with this method pass without a look at them. */
  ignores(method: string): boolean {
    return isSafeMethod(method) && !this.#methods.includes(method);
  }

  /**
   * Resolves when nothing is left to do for the request, which may be after its response. Rejects only before the
   * application was called, with the exception of one of its callbacks.
   */
  async handle(exchange: Exchange<Request>): Promise<void> {
    const isMethodProtected = this.#methods.includes(exchange.method);
    const { tenant, context } = await this.#contextOf(exchange, isMethodProtected);
    let reporting: Promise<void> | undefined;
    const isCounted = isMethodProtected || CHANGING_METHODS.includes(exchange.method);
    if (this.#reporter && isCounted && !counted.has(exchange.request)) {
      counted.add(exchange.request);
      reporting = this.#reporter.wake();
      context.count = new RequestCount(this.#reporter, exchange, tenant ?? "", context.endpoint, context.rules);
    }
    await this.#serve(context, tenant, isMethodProtected);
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

  async #serve(context: RequestContext, tenant: string | undefined, isMethodProtected: boolean): Promise<void> {
    const { exchange, rules } = context;
    const { method, headers } = exchange;
    const admitted = admit({ method, headers, isMethodProtected, nowUnixMs: Date.now() }, rules);
    if (!admitted) {
      if (isMethodProtected && rules.stage !== "off") context.report("no-key");
      else context.count?.addVerdict("passed");
      return exchange.pass();
    }
    if ("code" in admitted) return this.#turnDown(context, admitted);
    if (!tenant) return this.#turnDown(context, { code: "tenant-missing" });
    if (exchange.isBodyConsumed()) {
      const message = `the request body was read before the idempotency middleware: ${exchange.rightOrder}`;
      this.#shared.client.log(message, { endpoint: context.endpoint });
      return this.#turnDown(context, { code: "body-consumed" });
    }
    await (rules.stage === "observe"
      ? this.#observe(context, tenant, admitted)
      : this.#protect(context, tenant, admitted));
  }

  async #contextOf(exchange: Exchange<Request>, isMethodProtected: boolean) {
    const { request, method, target } = exchange;
    const { tenant: tenantOf = "default", endpoint: endpointOf, rules: rulesOf = {} } = this.#options;
    const tenant = typeof tenantOf === "function" ? await tenantOf(request) : tenantOf;
    const named = typeof endpointOf === "function" ? endpointOf(request) : endpointOf;
    const endpoint = named ?? endpointName(method, target.split("?", 1)[0] ?? "");
    const options = typeof rulesOf === "function" ? rulesOf({ tenant, endpoint, request }) : rulesOf;
    if (options !== rulesOf) checkRuleOptions(options);
    const needsContract = tenant && options.stage !== "off" && (isMethodProtected || options.profile === "oasis");
    const contract = needsContract ? await this.#contracts.get(tenant, endpoint) : undefined;
    return { tenant, context: new RequestContext(this.#shared, exchange, endpoint, resolveRules(contract, options)) };
  }

  /** Refuses a request, or at the stage `observe` only counts the refusal. */
  #turnDown(context: RequestContext, refusal: Refusal): void {
    if (context.rules.stage === "observe") {
      context.report(refusal.code);
      context.exchange.pass();
    } else context.refuse(refusal);
  }

  async #observe(context: RequestContext, tenant: string, { key }: KeyHeader): Promise<void> {
    if (this.#observed >= this.#limits.maxObserved) {
      context.report("unseen");
      return context.exchange.pass();
    }
    this.#observed++;
    await observe(context, tenant, key).catch((error) => this.#logDefect(error));
    this.#observed--;
  }

  async #protect(context: RequestContext, tenant: string, { key, line }: KeyHeader): Promise<void> {
    const { requests: budget, requestLimitMs: limitMs } = this.#shared;
    const { exchange, rules } = context;
    const share = { bytes: 0 };
    context.keyLine = line;
    try {
      const compared = await bufferRequest(exchange, { budget, share, maxBytes: rules.maxRequestBytes, limitMs });
      if ("code" in compared) return context.refuse(compared);
      if (this.#protected.size >= this.#limits.maxProtected) return context.refuse(OVERLOADED);
      const request = new ProtectedRequest(context, context.reserveCall(tenant, key, compared));
      const running = request.run().catch((error) => this.#logDefect(error));
      // A handler that never responds has lost its key long before this limit, and must not keep its place for ever.
      const ended = untilGivenUp(rules.waitMs + rules.workLimitMs + 2 * COMPLETION_LIMIT_MS, running);
      this.#protected.set(
        request,
        ended.finally(() => this.#protected.delete(request)),
      );
      await ended;
    } finally {
      budget.free(share);
    }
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
    if (now() - this.#errorLoggedAt < ERROR_LOG_PAUSE_MS) return;
    this.#errorLoggedAt = now();
    log("a call to the store failed", { endpoint: event.endpoint, verdict: event.verdict, error: `${event.error}` });
  }

  #logDefect(error: unknown): void {
    this.#shared.client.log("the idempotency middleware failed", { error });
  }
}

function reporterOf(client: StoreClient, options: MiddlewareOptions<never>): TrafficReporter | undefined {
  const { reportTraffic = true, reportPeriodMs: periodMs = MAX_REPORT_PERIOD_MS } = options;
  if (!(periodMs >= MIN_REPORT_PERIOD_MS && periodMs <= MAX_REPORT_PERIOD_MS)) {
    throw new RangeError(`reportPeriodMs is ${periodMs}: pass ${MIN_REPORT_PERIOD_MS} to ${MAX_REPORT_PERIOD_MS}`);
  }
  return reportTraffic ? client.trafficReporter(Math.round(periodMs)) : undefined;
}
