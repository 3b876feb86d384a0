// Finishes an execution: reports to the store how it has ended, and answers the caller with what the store has decided.

import { type Ended, type Ending, isUnsettled } from "../client/ending.js";
import type { Grant } from "../client/grant.js";
import { isSpent, namesOwnError } from "../client/job.js";
import { ENVELOPE_REFUSED, type Keepalive, type LeaseOptions } from "../client/lease.js";
import type { Reserve } from "../client/types.js";
import type { Execution } from "../execution.js";
import { type MarkFacts, type Unavailable, valuesOf, withMarks } from "../http/headers.js";
import { CHANGES_KEYS } from "../http/key-advice.js";
import { selectsHeader } from "../http/rules.js";
import { REQUEST_SHA256, toEnvelope, type WholeResponse } from "../http/stored-response.js";
import { EMPTY, hex } from "../platform/bytes.js";
import { now } from "../platform/clock.js";
import { createSha256, sha256Hex } from "../platform/sha256.js";
import { within } from "../platform/timers.js";
import { NotNow } from "../saga/signals.js";
import { bufferResponse } from "./buffering.js";
import type { BodyEnd, HeldResponse, RunningWork, Upload } from "./exchange.js";
import {
  factsOfCause,
  factsOfException,
  factsOfHead,
  factsOfResponse,
  hasDied,
  isSuccess,
  statementsOf,
} from "./facts.js";
import type { Verdict } from "./options.js";
import type { RequestContext } from "./request-context.js";

const PAGE_HEADERS = ["x-frame-options", "content-security-policy"];
const UNSTORED = "a replay will lack a header of its response: if retries need it, add it to the stored headers";
const LATE_COOKIE =
  "a replay may lack a cookie that earlier middleware set after the response was stored: if retries need it, " +
  "mount that middleware after this one, and add set-cookie to the stored headers. " +
  `If the scope came from that middleware, a new scope ${CHANGES_KEYS}`;

/** The answer of the store, or why there is none. */
type Recorded = Ended | { outcome: "unrecorded"; error?: unknown };

/** The `Idempotency-Status` after each answer. A caller that gets the first response in place of its own has `replayed`. */
export const STATUS_AFTER: Record<Recorded["outcome"], MarkFacts["status"]> = {
  stored: "executed",
  released: "released",
  held: "unknown",
  lapses: "unknown",
  stale_token: "unknown",
  late: "unrecorded",
  unrecorded: "unrecorded",
};

/** An execution that has begun. */
export interface Started {
  reserve: Reserve;
  grant: Grant;
  keepalive: Keepalive;
  execution: Execution;
  /** Only of a request whose body is longer than its compared part. */
  upload: Upload | undefined;
}

/** It is made before the application is called. */
export class Completion {
  readonly #context: RequestContext;
  readonly #reserve: Reserve;
  readonly #grant: Grant;
  readonly #keepalive: Keepalive;
  readonly #execution: Execution;
  readonly #upload: Upload | undefined;
  /** The memory of the buffered response. */
  readonly #share = { bytes: 0 };
  #hasDied = false;
  #keeping: Promise<unknown> | undefined;
  readonly #startedAt = performance.now();

  constructor(context: RequestContext, { reserve, grant, keepalive, execution, upload }: Started) {
    this.#context = context;
    this.#reserve = reserve;
    this.#grant = grant;
    this.#keepalive = keepalive;
    this.#execution = execution;
    this.#upload = upload;
  }

  /** Resolves when the outcome is recorded, or will not be. The caller may have its response long before. */
  async finish(response: HeldResponse | undefined): Promise<void> {
    const thrown = response ? response.thrown : this.#context.exchange.exception;
    const status = response?.status ?? 500;
    if (status >= 400 && this.#isOwnNotNow(thrown)) {
      // An error handler may have chosen another status for the exception.
      if (status === 500) return this.#answerNotNow(thrown);
      this.#execution.setDisposition("released");
    }
    const { client, releaseFor } = this.#context.shared;
    if (status >= 400 && !this.#execution.chosen && namesOwnError(client, releaseFor, thrown, this.#startedAt))
      this.#execution.setDisposition("released");
    return response ? this.#endWithResponse(response) : this.#endWithoutResponse();
  }

  /** That of an inner job says nothing about what the handler has done, and a disposition of the handler says more. */
  #isOwnNotNow(thrown: unknown): thrown is NotNow {
    if (!(thrown instanceof NotNow) || isSpent(thrown, this.#startedAt)) return false;
    const { chosen } = this.#execution;
    return !chosen || chosen.disposition === "released" || chosen.isFromReceipt === true;
  }

  async #answerNotNow({ retryAfterMs }: NotNow): Promise<void> {
    const recording = this.#end({ disposition: "released" });
    const status = STATUS_AFTER[(await this.#inTime(recording)).outcome];
    const retryAfter = `${Math.max(Math.ceil(retryAfterMs / 1000), 0)}`;
    const headers = withMarks([["retry-after", retryAfter]], this.#context.marks({ status }));
    this.#context.detach(this.#context.exchange.respond({ status: 503, headers, body: EMPTY }));
    this.#reportRecord(await recording, status);
  }

  /** A problem stands for the response that the framework will make of the exception. */
  async #endWithoutResponse(): Promise<void> {
    const { exchange } = this.#context;
    const { chosen } = this.#execution;
    this.#report("died");
    const response = this.#context.problem({ code: "handler-failed" });
    const facts: Ending = exchange.hasThrown
      ? { ...factsOfException(exchange.exception), response, disposition: chosen?.disposition }
      : { interruption: "disconnect", mayContinue: true };
    const recording = this.#end(facts, { graceMs: chosen?.graceMs });
    await this.#inTime(recording);
    exchange.rethrow?.();
    this.#reportRecord(await recording);
  }

  async #endWithResponse(response: HeldResponse): Promise<void> {
    const [context, execution] = [this.#context, this.#execution];
    const chosen = this.#upload?.hasFailed && execution.chosen?.isImplied ? undefined : execution.chosen;
    const { disposition, graceMs = 0, late } = chosen ?? {};
    if (!chosen && hasDied(response)) this.#report("died");
    const stated: Ending = { ...factsOfCause(response, execution.receivedStatuses), disposition };
    const mayBeStored = !disposition || disposition === "stored";
    const body = mayBeStored ? await this.#buffer(response) : "streaming";
    if (body === "failed") return this.#endBroken(response);
    const { status, headers } = response;
    if (typeof body === "string" && mayBeStored && isSuccess(response) && !this.#upload?.hasFailed)
      return this.#forwardAndEnd(response, body, stated);
    const content =
      typeof body === "string"
        ? factsOfHead(context, this.#reserve, response, body)
        : factsOfResponse(context, this.#reserve, { status, headers, body, trailers: response.trailers() });
    const facts = { ...content, ...stated };
    const isUndecided = !chosen || (execution.saga === "running" && disposition === "lapses" && !graceMs);
    const work = isUndecided && status >= 400 ? await context.exchange.runningWork?.() : undefined;
    if (work) return this.#follow(response, facts, work);
    if (disposition !== "lapses" || !late) return void (await this.#endAndForward(response, facts, { graceMs }));
    const graceEnd = now() + graceMs;
    await this.#endAndForward(response, { ...facts, interruption: "timeout" }, { graceMs });
    const reading = late.then((arrived) => arrived && toEnvelope(arrived)).catch(() => undefined);
    const arrived = await within(graceEnd - now(), reading);
    if (arrived) await this.#endLate(arrived);
  }

  #buffer(response: HeldResponse) {
    const { exchange, rules, shared } = this.#context;
    const limits = { budget: shared.responses, maxBytes: rules.maxResponseBytes, limitMs: shared.silenceMs };
    return bufferResponse(response, { ...limits, share: this.#share }, () => exchange.isCallerGone());
  }

  /** The response leaves after the answer of the store, so that an immediate retry finds the key as it was left. */
  async #endAndForward(response: HeldResponse, facts: Ending, lease?: LeaseOptions): Promise<Recorded> {
    const recording = this.#end(facts, lease);
    const recorded = await this.#inTime(recording);
    // If another execution was recorded first, this caller gets that response, like all others.
    if (recorded.outcome === "late" && recorded.first && !this.#context.replay(recorded.first, this.#reserve)) {
      this.#context.shared.responses.free(this.#share);
      return recorded;
    }
    const status = STATUS_AFTER[recorded.outcome];
    if (recorded.outcome === "stored" && !recorded.unavailable) this.#warnOfUnstoredHeaders(response);
    this.#forward(response, recorded.outcome === "stored" ? { ...recorded, status } : { status });
    const last = await recording;
    this.#reportRecord(last, status);
    if (last.outcome === "stored") this.#watchForFailure(response);
    return last;
  }

  /** Passes on a success that is not stored. Its handler may have its effect at the end, so nothing is reported before. */
  async #forwardAndEnd(response: HeldResponse, unavailable: Unavailable, stated: Ending): Promise<void> {
    const hash = unavailable === "size-exceeded" ? createSha256() : undefined;
    const sending = this.#forward(response, { status: "executed", unavailable }, hash && ((part) => hash.update(part)));
    const facts = { ...factsOfHead(this.#context, this.#reserve, response, unavailable), ...stated };
    const record = async (end: BodyEnd | undefined) => {
      const recorded = await this.#end({
        ...facts,
        bodySha256: end === "ended" && hash ? hex(hash.digest()) : undefined,
      });
      if (recorded.outcome === "stored") this.#watchForFailure(response);
      return recorded;
    };
    // A body with a length exists already, like a file, so its work is done even if its caller does not read all of it.
    const isReady = hash !== undefined && valuesOf(response.headers, "content-length").length > 0;
    const working = sending.then(() => (isReady ? undefined : this.#context.exchange.handlersEnded?.()));
    const ending = Promise.race([response.bodyEnd, working.then(() => undefined)]);
    let end = await within(this.#keepalive.until - now(), ending).catch(() => "broken" as const);
    if (end === "ended" || (isReady && end !== "broken")) return this.#reportRecord(await record(end));
    // A handler whose end cannot be seen has the rest of its lease.
    this.#keepalive.stop();
    end ??= await within(this.#grant.remainingMs / 2, response.bodyEnd);
    // The store takes a cause only while the lease runs.
    const interruption = !end && now() >= this.#keepalive.until ? "timeout" : "disconnect";
    if (end !== "ended") await this.#inTime(this.#end({ interruption, mayContinue: true }));
    end ??= await within(this.#grant.remainingMs, response.bodyEnd);
    if (end === "ended") return this.#reportRecord(await record(end));
    this.#report(end === "broken" ? "died" : "unknown");
    this.#context.detach(response.bodyEnd.then((late) => (late === "ended" ? record(late) : undefined)));
  }

  async #endBroken(response: HeldResponse): Promise<void> {
    this.#report("died");
    await this.#endAndForward(response, { interruption: "disconnect", mayContinue: true });
  }

  /** Keeps the key while a handler runs whose caller has an error already, and reports how that handler ends. */
  async #follow(response: HeldResponse, facts: Ending, { isTimeout, ended, late }: RunningWork): Promise<void> {
    const running: Ending = { ...facts, mayContinue: true, interruption: isTimeout ? "timeout" : undefined };
    // A handler whose end cannot be seen has the rest of its lease.
    const lease = { keepsExtending: ended !== undefined };
    if (isTimeout) {
      // While the answer of the timeout is held back, the response of the handler would be lost.
      this.#report("unknown");
      this.#forward(response, { status: "unknown" });
    }
    const early = isTimeout ? late() : undefined;
    const recorded = await (isTimeout ? this.#end(running, lease) : this.#endAndForward(response, running, lease));
    if (recorded.outcome !== "unrecorded" && !isUnsettled(recorded)) return;
    const arriving = early ?? late();
    const limitMs = ended ? this.#keepalive.until - now() : this.#grant.remainingMs;
    const stopping = Promise.race([arriving, ended ?? arriving]).then((arrived) => ({ arrived }));
    const end = await within(limitMs, stopping);
    const { saga, chosen } = this.#execution;
    if (!end) return;
    // A retry or a worker continues an unfinished saga, which it cannot once the key is completed.
    if (saga && saga !== "finished") return void (await this.#end({ ...running, disposition: "lapses" }));
    if (end.arrived) return this.#endLate(end.arrived, chosen?.disposition);
    if (!isTimeout && recorded.outcome === "held") return void (await this.#end(running));
    // Only a response from an error is known to be that of a timeout. The handler may have sent any other itself, so
    // the store may keep that as a failure. But a timeout's `Retry-After` must not release the key of work that has run.
    const timeout: Ending = response.isFromError ? { interruption: "timeout" } : { triedBefore: true };
    await this.#end({ ...facts, ...(isTimeout && timeout), mayContinue: false }, { hasStopped: true });
  }

  /** Reports a response that its caller has not got, for the retries. */
  async #endLate(response: WholeResponse, disposition?: Ending["disposition"]): Promise<void> {
    const receivedStatuses = [...(this.#execution.receivedStatuses ?? [])];
    const facts = { ...factsOfResponse(this.#context, this.#reserve, response), receivedStatuses, disposition };
    const recorded = await this.#end(facts);
    if (recorded.outcome === "stored" && !recorded.unavailable) this.#warnOfUnstoredHeaders(response);
    this.#reportRecord(recorded);
  }

  /** Sends End until the store has it, with what is known of the whole execution. Never rejects. */
  async #end(facts: Ending, lease?: LeaseOptions): Promise<Recorded> {
    const { endpoint, shared } = this.#context;
    const ending = { ...statementsOf(this.#context), ...facts };
    // A retry or a worker can still record the response of a transaction or a saga.
    ending.recoverable = this.#execution.hasReceipt || this.#execution.saga !== undefined;
    if (this.#upload?.hasFailed) ending.interruption ??= "upload";
    if (this.#upload?.sha256 && facts.response)
      ending.response = {
        ...facts.response,
        headers: [...facts.response.headers, [REQUEST_SHA256, this.#upload.sha256]],
      };
    try {
      const ended = await this.#keepalive.end(ending, lease);
      if (ended.outcome === "stored" && ended.unavailable && !facts.unavailable)
        shared.warnOnce(ENVELOPE_REFUSED, { endpoint });
      if (ended.outcome !== "stored" && ended.outcome !== "late")
        this.#keeping ??= this.#context.keepDelivery(this.#reserve);
      return ended;
    } catch (error) {
      return { outcome: "unrecorded", error };
    }
  }

  /** Waits for the answer, and for the delivery of a webhook to be kept, as long as a caller may be left waiting. */
  async #inTime(recording: Promise<Recorded>): Promise<Recorded> {
    const recorded = await within(this.#context.shared.recordLimitMs, recording);
    await this.#keeping;
    return recorded ?? { outcome: "unrecorded" };
  }

  #forward(
    response: HeldResponse,
    facts: Parameters<RequestContext["marks"]>[0],
    observer?: (part: Uint8Array) => void,
  ) {
    const sending = response.forward(this.#context.marks(facts), observer);
    this.#context.detach(sending.finally(() => this.#context.shared.responses.free(this.#share)));
    return sending;
  }

  /** Warns if a replay will lack the session of the response, or the protection of its page. */
  #warnOfUnstoredHeaders(response: Pick<HeldResponse, "headers" | "onLateCookie">): void {
    const { endpoint, rules, shared } = this.#context;
    const isPage = valuesOf(response.headers, "content-type")[0]?.startsWith("text/html");
    for (const [name] of response.headers) {
      const isNeeded = name === "set-cookie" || (isPage && PAGE_HEADERS.includes(name));
      if (isNeeded && !selectsHeader(rules, name)) shared.warnOnce(`${UNSTORED}: ${name}`, { endpoint });
    }
    response.onLateCookie?.(() => shared.warnOnce(LATE_COOKIE, { endpoint }));
  }

  /** What fails after a success may be its commit. The caller has the success, so retries get it too. */
  #watchForFailure(response: HeldResponse): void {
    if (response.status >= 400 || this.#execution.chosen) return;
    response.onLateFailure?.(() => {
      const { endpoint, shared } = this.#context;
      const fields = { endpoint, tenant: this.#grant.tenant, keySha256: sha256Hex(this.#grant.key) };
      shared.client.log("the application failed after its response was stored", fields);
      this.#context.report("failed-late");
    });
  }

  /** `status` is what the caller was told, if it has waited for the store. */
  #reportRecord(recorded: Recorded, status = STATUS_AFTER[recorded.outcome]): void {
    this.#report(status, "error" in recorded ? recorded.error : undefined);
  }

  /** The verdict of an exception is `died`, whether its key is completed or lapses. */
  #report(verdict: Verdict, error?: unknown): void {
    if (!this.#hasDied || verdict === "unrecorded") this.#context.report(verdict, error);
    this.#hasDied ||= verdict === "died";
  }
}
