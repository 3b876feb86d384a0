// One request with its endpoint and rules: what every stage of its processing needs.

import type { ErrorFilter } from "../client/job.js";
import type { Outcome, StoreClient } from "../client/store-client.js";
import type { Envelope, HomeEpoch, Replay, Reserve } from "../client/types.js";
import { replayedCookies } from "../http/cookies.js";
import {
  correlationIdOf,
  describedHeaders,
  keptHeaders,
  LIMITER_HINT,
  type MarkFacts,
  type Marks,
  marksOf,
  productOf,
  withMarks,
} from "../http/headers.js";
import { OVERLOADED, problemResponse, type Refusal } from "../http/refusals.js";
import type { Rules } from "../http/rules.js";
import { fieldsOf, hostOf, jointDigest, senderOf } from "../http/sender.js";
import { annotationsOf, decodeEnvelope } from "../http/stored-response.js";
import type { Log } from "../log.js";
import { EMPTY } from "../platform/bytes.js";
import { within } from "../platform/timers.js";
import { bufferRequest, type ComparedBody, type MemoryBudget } from "./buffering.js";
import type { ContractCache } from "./contracts.js";
import type { Exchange } from "./exchange.js";
import type { RequestEvent, Verdict } from "./options.js";
import type { RequestCount } from "./request-count.js";

const ZERO_DIGEST = new Uint8Array(32);
const OTHER_CALLER = "a request was refused, because its key belongs to another caller";
const WITHHELD = "a replay lacks its cookies, because the retry has other credentials and its key has no scope";

/** What all requests of a middleware share. */
export interface Shared {
  client: StoreClient;
  contracts: ContractCache;
  pages: string;
  challenge: string | undefined;
  releaseFor: ErrorFilter | undefined;
  requestLimitMs: number;
  silenceMs: number;
  recordLimitMs: number;
  /** The headers in which a delivery may have its id. */
  idHeaders: readonly string[];
  requests: MemoryBudget;
  responses: MemoryBudget;
  report(event: RequestEvent): void;
  /** Logs a failed call to the store, but in an outage not each one. */
  logFailure: Log;
  /** Logs each message only the first time. */
  warnOnce: Log;
  /** Logs at most once a minute for an endpoint. */
  warnOfEndpoint: Log;
}

export class RequestContext {
  /** `<home>/<partition>=<epoch>`, once the store has returned it. */
  epoch: string | undefined;
  /** The value of the key's header as it was sent, once it is read. */
  keyLine = "";
  isScoped = false;
  /** The id of the authenticated caller. */
  caller: string | undefined;
  /** Absent if the request is not counted for the traffic reports. */
  count: RequestCount | undefined;
  readonly #share = { bytes: 0 };
  #body: Promise<ComparedBody | Refusal> | undefined;

  constructor(
    readonly shared: Shared,
    readonly exchange: Exchange<unknown>,
    readonly endpoint: string,
    readonly rules: Rules,
  ) {}

  setEpoch(epoch: HomeEpoch | undefined): void {
    this.epoch = epoch && `${epoch.home}/${epoch.partition}=${epoch.epoch}`;
  }

  report(verdict: Verdict, error?: unknown, replay?: Replay): void {
    this.count?.addVerdict(verdict, replay?.completedAt);
    this.shared.report({ endpoint: this.endpoint, stage: this.rules.stage, verdict, error });
  }

  /** Returns the refusal if the body is gone; with `needsRaw`, also if only a parsed one is left. */
  checkBody({ needsRaw = false } = {}): Refusal | undefined {
    const { exchange, endpoint } = this;
    if (this.#body || !(exchange.isBodyConsumed() || (needsRaw && exchange.isBodyRebuilt()))) return undefined;
    const message = `the request body was read before the idempotency middleware: ${exchange.rightOrder}`;
    this.shared.client.log(message, { endpoint });
    return { code: "body-consumed" };
  }

  /** The compared part of the body. The first call buffers it, within `budget`. */
  bufferBody(budget = this.shared.requests): Promise<ComparedBody | Refusal> {
    const share = budget === this.shared.requests ? this.#share : { bytes: 0 };
    const limits = { budget, share, maxBytes: this.rules.maxRequestBytes, limitMs: this.shared.requestLimitMs };
    this.#body ??= bufferRequest(this.exchange, limits);
    return this.#body;
  }

  /** Returns the memory of the body to the budget of all requests. */
  freeBody(): void {
    this.shared.requests.free(this.#share);
  }

  /** The Reserve call. Of headers that exceed the limits of a node, only the compared ones are sent. */
  reserveCall(tenant: string, key: string, compared: ComparedBody): Reserve {
    const { method, target: path, headers: all } = this.exchange;
    const { clientHeader, comparedHeaders, leaseMs, waitMs, repeatable } = this.rules;
    const failsClosed = this.rules.fail !== "open";
    const clientVersion = productOf(all, clientHeader);
    const call = {
      tenant,
      key,
      endpoint: this.endpoint,
      leaseMs,
      waitMs,
      failsClosed,
      clientVersion,
      repeatable,
      correlationId: correlationIdOf(all),
      ...this.#senderOf(key),
    };
    // A sender may change the body of a webhook between deliveries.
    if (this.rules.webhook) return { ...call, digest: ZERO_DIGEST, kind: `${this.rules.webhook}_webhook` };
    const headers =
      describedHeaders(all, comparedHeaders) ??
      all.filter(([name]) => (comparedHeaders ?? ["content-type"]).includes(name));
    return { ...call, request: { method, path, headers, ...compared } };
  }

  /** Makes the Reserve call. If the store asks for a joint digest, the `sender` of the call keeps it for later calls. */
  async reserve(reserve: Reserve): Promise<Outcome> {
    const { client, warnOfEndpoint } = this.shared;
    let outcome = await client.reserve(reserve);
    if (outcome.outcome === "other_caller" && outcome.digestFields?.length && reserve.sender) {
      reserve.sender.jointDigest = jointDigest(reserve.key, fieldsOf(this.exchange.headers), outcome.digestFields);
      outcome = await client.reserve(reserve);
    }
    if (outcome.outcome === "other_caller" && outcome.advice)
      warnOfEndpoint(OTHER_CALLER, { endpoint: this.endpoint, advice: outcome.advice });
    return outcome;
  }

  /**
   * Leaves the delivery of a webhook with the store, so that its event outlasts the retries of its sender. Returns
   * whether the store has taken the event over. A failure is only logged: the sender still retries.
   */
  async keepDelivery(reserve: Reserve): Promise<boolean> {
    const { endpoint, exchange, rules, shared } = this;
    const content = rules.webhook && (await this.#body);
    if (!content || "code" in content || content.partial) return false;
    const headers = keptHeaders(exchange.headers, exchange.host, shared.idHeaders);
    if (!headers) return false;
    const delivery = { method: exchange.method, path: exchange.target, headers, body: content.body };
    try {
      return (await within(shared.recordLimitMs, shared.client.keep(reserve, delivery, shared.recordLimitMs))) === true;
    } catch (error) {
      shared.logFailure("the delivery of a webhook was not kept", { endpoint, error: `${error}` });
      return false;
    }
  }

  marks(facts: Pick<MarkFacts, "status" | "expiresAt" | "unavailable" | "isOutcomeUnknown">): Marks {
    return marksOf({ ...facts, profile: this.rules.profile, keyLine: this.keyLine, epoch: this.epoch });
  }

  refuse(refusal: Refusal, error?: unknown, verdict: Verdict = refusal.code): void {
    this.report(verdict, error);
    this.detach(this.exchange.respond(this.problem(refusal, this.epoch)));
  }

  problem(refusal: Refusal, epoch?: string): Envelope {
    const { pages, challenge } = this.shared;
    return problemResponse(refusal, { rules: this.rules, pages, challenge, epoch });
  }

  /** Sends a stored response. Returns the refusal instead, if it cannot be sent. */
  replay(replay: Replay, { key, request }: Reserve): Refusal | undefined {
    const { envelope, expiresAt } = replay;
    const decoded = decodeEnvelope(envelope);
    const unavailable = "reason" in decoded ? decoded.reason : undefined;
    // A sender reads only the status, and would retry a refusal for days.
    const isHandled = unavailable && this.rules.webhook && envelope.status >= 200 && envelope.status <= 299;
    const stored = isHandled ? { status: envelope.status, headers: [], body: EMPTY } : decoded;
    const { isOutcomeUnknown } = annotationsOf(envelope);
    if ("reason" in stored) return { ...stored, isPartial: request?.partial === true, isOutcomeUnknown };
    if ("code" in stored) return stored;
    const [{ responses }, share] = [this.shared, { bytes: 0 }];
    if (!responses.take(share, stored.body.length)) return OVERLOADED;
    const marks = this.marks({ status: "replayed", expiresAt, unavailable, isOutcomeUnknown });
    if (stored.status === 429 && !isOutcomeUnknown) Object.assign(marks, LIMITER_HINT);
    this.report("replayed", undefined, replay);
    const cookies = replayedCookies(envelope.headers, key, this.exchange.headers, this.caller);
    if (!cookies) this.shared.warnOnce(WITHHELD, { endpoint: this.endpoint });
    const headers = withMarks([...stored.headers, ...(cookies ?? [])], marks);
    const sending = this.exchange.respond({ ...stored, headers });
    this.detach(sending.finally(() => responses.free(share)));
    return undefined;
  }

  /** Lets work go on that nothing waits for. A rejection without a handler would end the process. */
  detach(work: Promise<unknown> | undefined): void {
    work?.catch((error) => this.shared.client.log("the idempotency middleware failed", { error }));
  }

  /** A sender signs each delivery anew, so only the host name tells two receivers of a webhook apart. */
  #senderOf(key: string): Pick<Reserve, "sender" | "shared"> {
    const [{ headers, host }, { webhook, sharedKeys }] = [this.exchange, this.rules];
    if (webhook === "unverified") return {};
    const sender = senderOf(key, hostOf(headers, host), fieldsOf(webhook ? [] : headers), this.caller);
    return { sender, shared: sharedKeys || (this.isScoped && !webhook) };
  }
}
