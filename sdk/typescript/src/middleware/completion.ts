// Finishes an execution: stores its response or outcome, releases the key or lets the lease expire, and answers the
// caller.

import type { Grant } from "../client/grant.js";
import { isSpent } from "../client/job.js";
import {
  causeOfError,
  completePersistently,
  ENVELOPE_REFUSED,
  isEnvelopeRefused,
  type Keepalive,
} from "../client/lease.js";
import type { Envelope, Held, Replay, Reserve } from "../client/types.js";
import type { Execution } from "../execution.js";
import { storedCookies } from "../http/cookies.js";
import { type Ending, isFailure } from "../http/ending.js";
import { type CallStatus, isGrpcWeb, statusInBody, statusInHeaders } from "../http/grpc-web.js";
import { type Unavailable, valuesOf, withMarks } from "../http/headers.js";
import { CHANGES_KEYS } from "../http/key-advice.js";
import { selectsHeader } from "../http/rules.js";
import { annotate, encodeOutcome, encodeResponse, toEnvelope, type WholeResponse } from "../http/stored-response.js";
import { EMPTY, hex } from "../platform/bytes.js";
import { now } from "../platform/clock.js";
import { createSha256, sha256 } from "../platform/sha256.js";
import { within } from "../platform/timers.js";
import { NotNow } from "../saga/signals.js";
import { type BufferedResponse, bufferResponse } from "./buffering.js";
import type { BodyEnd, HeldResponse, RunningWork, Upload } from "./exchange.js";
import { type Circumstances, hasDied, type Judged, judge, judgeBrokenUpload, judgeException } from "./judgement.js";
import type { Verdict } from "./options.js";
import { storeRedirect } from "./redirects.js";
import type { RequestContext } from "./request-context.js";

const PAGE_HEADERS = ["x-frame-options", "content-security-policy"];
/** What timeout middleware answers. */
const TIMEOUTS = [408, 503, 504];
const UNSTORED = "a replay will lack a header of its response: if retries need it, add it to the stored headers";
const LATE_COOKIE =
  "a replay may lack a cookie that earlier middleware set after the response was stored: if retries need it, " +
  "mount that middleware after this one, and add set-cookie to the stored headers. " +
  `If the scope came from that middleware, a new scope ${CHANGES_KEYS}`;

/** What became of the report of an outcome. */
type Recorded =
  | { status: "executed"; expiresAt: Date; unavailable: Unavailable | undefined }
  | { status: "replayed"; replay: Replay }
  | { status: "unrecorded"; error?: unknown };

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
  readonly #circumstances: Circumstances;
  /** The memory of the buffered response. */
  readonly #share = { bytes: 0 };
  #body: Promise<BufferedResponse> | undefined;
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
    this.#circumstances = { rules: context.rules, hasCredentials: context.hasCredentials, execution };
  }

  /** Resolves when the outcome is recorded, or will not be. The caller may have its response long before. */
  async finish(response: HeldResponse | undefined): Promise<void> {
    const { exchange, shared } = this.#context;
    const thrown = response ? response.thrown : exchange.exception;
    const status = response?.status ?? 500;
    if (status >= 400 && this.#isOwnNotNow(thrown)) {
      // An error handler may have chosen another status for the exception.
      if (status === 500) return this.#answerNotNow(thrown);
      this.#execution.setDisposition("released");
    }
    if (!response) return this.#endWithoutResponse();
    const isBroken = this.#answersBrokenBody(response.status);
    const chosen = isBroken && this.#execution.chosen?.isImplied ? undefined : this.#execution.chosen;
    const call = !chosen && isGrpcWeb(response) ? await this.#statusOfCall(response) : undefined;
    const died = !chosen && hasDied(response);
    const ending =
      chosen?.disposition ?? (isBroken && !died ? judgeBrokenUpload(this.#context.rules) : this.#judge(response, call));
    if (died) this.#report("died");
    const isUndecided = !chosen || (this.#execution.saga === "running" && ending === "lapses" && !chosen.graceMs);
    const mayBeTimeout = isUndecided && (isFailure(response.status) || ending === "failed");
    const work = mayBeTimeout ? await exchange.runningWork?.() : undefined;
    if (!work && (ending === "stored" || ending === "stored_failure")) return this.#store(response, ending);
    if (!work && ending === "refused") return this.#refuse(response);
    shared.responses.free(this.#share);
    if (work) return this.#follow(response, work, ending);
    if (ending === "lapses") return this.#lapse(response);
    const redirecting = within(shared.recordLimitMs, storeRedirect(this.#context, this.#reserve, response));
    // Both end before the response leaves, so that an immediate retry finds them done.
    const [verdict] = await Promise.all([
      this.#release(ending === "failed" && this.#causeOf(response)),
      redirecting.catch(() => {}),
    ]);
    this.#report(verdict);
    this.#context.detach(response.forward(this.#context.marks({ status: verdict })));
  }

  /** That of an inner job says nothing about what the handler has done, and a disposition of the handler says more. */
  #isOwnNotNow(thrown: unknown): thrown is NotNow {
    if (!(thrown instanceof NotNow) || isSpent(thrown, this.#startedAt)) return false;
    const { chosen } = this.#execution;
    return !chosen || chosen.disposition === "released" || chosen.isFromReceipt === true;
  }

  async #answerNotNow({ retryAfterMs }: NotNow): Promise<void> {
    const status = await this.#release(false);
    this.#report(status);
    const retryAfter = `${Math.max(Math.ceil(retryAfterMs / 1000), 0)}`;
    const headers = withMarks([["retry-after", retryAfter]], this.#context.marks({ status }));
    this.#context.detach(this.#context.exchange.respond({ status: 503, headers, body: EMPTY }));
  }

  #judge(response: Judged, call: CallStatus | undefined): Ending {
    return this.#answersBrokenBody(response.status) ? "lapses" : judge(response, this.#circumstances, call);
  }

  /**
   * Such a response is not one to the request that the caller has meant. If it were stored, the whole upload would be
   * refused as executed for as long as the key is kept. A 413 is the application's limit, which that upload exceeds too.
   */
  #answersBrokenBody(status: number): boolean {
    return this.#upload?.hasFailed === true && status !== 413;
  }

  /** A call whose status cannot be read ends like any other 200. */
  async #statusOfCall(response: HeldResponse): Promise<CallStatus | undefined> {
    const early = statusInHeaders(response.headers);
    const body = early ? undefined : await this.#buffer(response);
    return typeof body === "object" ? statusInBody(response.headers, body) : early;
  }

  /** The first call buffers the body. */
  #buffer(response: HeldResponse): Promise<BufferedResponse> {
    const { exchange, rules, shared } = this.#context;
    const limits = { budget: shared.responses, maxBytes: rules.maxResponseBytes, limitMs: shared.silenceMs };
    this.#body ??= bufferResponse(response, { ...limits, share: this.#share }, () => exchange.isCallerGone());
    return this.#body;
  }

  async #store(response: HeldResponse, ending: Ending): Promise<void> {
    const body = await this.#buffer(response);
    if (body === "failed") return this.#leaveBroken(response);
    const isOutcomeUnknown = ending === "stored_failure";
    if (typeof body === "string") await this.#sendAndRecord(response, body, isOutcomeUnknown);
    else await this.#recordAndSend(response, body, isOutcomeUnknown);
    // What fails after a success may be its commit. The caller has the success, so retries get it too.
    if (response.status < 400 && !this.#execution.chosen) response.onLateFailure?.(() => this.#reportLateFailure());
  }

  async #recordAndSend(response: HeldResponse, body: Uint8Array, isOutcomeUnknown: boolean): Promise<void> {
    const { endpoint, shared } = this.#context;
    const { status, headers } = response;
    const free = () => shared.responses.free(this.#share);
    const [envelope, unavailable] = this.#encode({ status, headers, body, trailers: response.trailers() });
    const recording = this.#record(envelope, unavailable, isOutcomeUnknown);
    const recorded = await within(shared.recordLimitMs, recording);
    // If another execution was recorded first, this caller gets that response, like all others.
    if (recorded?.status === "replayed" && !this.#context.replay(recorded.replay, this.#reserve)) return free();
    const facts = recorded?.status === "executed" ? recorded : ({ status: "unrecorded", unavailable } as const);
    if (facts.status === "executed" && !facts.unavailable)
      response.onLateCookie?.(() => shared.warnOnce(LATE_COOKIE, { endpoint }));
    this.#context.detach(response.forward(this.#context.marks({ ...facts, isOutcomeUnknown })).finally(free));
    const last = recorded ?? (await recording);
    this.#report(facts.status, "error" in last ? last.error : undefined);
  }

  /** Passes on a body that is not stored. Its handler may have its effect at the end, so nothing is recorded before. */
  async #sendAndRecord(response: HeldResponse, reason: Unavailable, isOutcomeUnknown: boolean): Promise<void> {
    const { exchange, shared } = this.#context;
    const hash = reason === "size-exceeded" ? createSha256() : undefined;
    const marks = this.#context.marks({ status: "executed", unavailable: reason, isOutcomeUnknown });
    const sending = response.forward(marks, hash && ((chunk) => hash.update(chunk)));
    this.#context.detach(sending.finally(() => shared.responses.free(this.#share)));
    const record = async (end: BodyEnd | undefined) => {
      const digest = end === "ended" && hash ? hex(hash.digest()) : undefined;
      return this.#record(encodeOutcome(response.status, reason, digest), reason, isOutcomeUnknown);
    };
    // A body with a length exists already, like a file, so its work is done even if its caller does not read all of it.
    const isReady = hash !== undefined && valuesOf(response.headers, "content-length").length > 0;
    const working = sending.then(() => (isReady ? undefined : exchange.handlersEnded?.()));
    const ending = Promise.race([response.bodyEnd, working.then(() => undefined)]);
    let end = await within(this.#keepalive.until - now(), ending).catch(() => "broken" as const);
    if (end === "ended" || (isReady && end !== "broken")) return this.#reportRecord(await record(end));
    // A handler whose end cannot be seen has the rest of its lease.
    this.#keepalive.stop();
    end ??= await within(this.#grant.remainingMs / 2, response.bodyEnd);
    // The store takes a cause only while the lease runs.
    if (end !== "ended") await this.#letLapse(!end && now() >= this.#keepalive.until ? "timeout" : "disconnect");
    end ??= await within(this.#grant.remainingMs, response.bodyEnd);
    if (end === "ended") return this.#reportRecord(await record(end));
    this.#report(end === "broken" ? "died" : "unknown");
    this.#context.detach(response.bodyEnd.then((late) => (late === "ended" ? record(late) : undefined)));
  }

  /** Releases the key for other credentials. The store replays the response to those that got it. */
  async #refuse(response: HeldResponse): Promise<void> {
    const { shared } = this.#context;
    const { status, headers } = response;
    const body = await this.#buffer(response);
    if (body === "failed") return this.#leaveBroken(response);
    const [envelope] =
      typeof body === "string"
        ? [encodeOutcome(status, body)]
        : this.#encode({ status, headers, body, trailers: response.trailers() });
    const verdict = await this.#release(false, envelope);
    this.#report(verdict);
    const sending = response.forward(this.#context.marks({ status: verdict }));
    this.#context.detach(sending.finally(() => shared.responses.free(this.#share)));
  }

  /**
   * Lets a retry run at once. A Release says that nothing was executed. After a failure, which has a cause, the attempt
   * lapses, which flags the next one.
   */
  async #release(cause: string | false, refusal?: Envelope): Promise<"released" | "unknown"> {
    this.#keepalive.stop();
    const ending = cause ? this.#keepalive.stopAndLapse(cause) : this.#sendRelease(refusal);
    const result = await within(this.#context.shared.recordLimitMs, ending).catch(() => undefined);
    await this.#keepDelivery();
    return result?.held && !(cause && this.#grant.holds) ? "released" : "unknown";
  }

  async #sendRelease(refusal: Envelope | undefined): Promise<Held> {
    const { caller } = this.#reserve;
    if (!refusal || !caller) return this.#grant.release();
    const send = (envelope: Envelope) => this.#grant.refuse(this.#annotate(envelope, false), caller);
    return send(refusal).catch((error) => {
      if (!isEnvelopeRefused(error)) throw error;
      return send(encodeOutcome(refusal.status, "size-exceeded"));
    });
  }

  /** Stores a problem in place of the response that the framework will make of the exception, or lets the key lapse. */
  async #endWithoutResponse(): Promise<void> {
    const { exchange, shared } = this.#context;
    const { chosen, saga, hasReceipt } = this.#execution;
    this.#report("died");
    if (exchange.hasThrown && chosen?.disposition === "released") {
      await this.#release(false);
      return exchange.rethrow?.();
    }
    // A retry or a worker can still record the response of a saga or a transaction.
    const isFinal = exchange.hasThrown && chosen?.disposition === "stored" && !saga && !hasReceipt;
    const isFailed = exchange.hasThrown && !chosen && !this.#upload?.hasFailed;
    const isStored = isFailed && judgeException(this.#circumstances) === "stored_failure";
    const cause = exchange.hasThrown && !this.#upload?.hasFailed ? causeOfError(exchange.exception) : "disconnect";
    const recording = (isStored || isFinal) && this.#recordFailure(!isFinal);
    const ending = recording || this.#keepalive.stopAfter(chosen?.graceMs ?? 0, cause);
    await within<unknown>(shared.recordLimitMs, ending);
    if (!recording) await this.#keepDelivery();
    exchange.rethrow?.();
    await ending;
  }

  #recordFailure(isOutcomeUnknown = true): Promise<Recorded> {
    return this.#record(this.#context.problem({ code: "handler-failed" }), undefined, isOutcomeUnknown);
  }

  /** The attempt has ended without completing its key. */
  #keepDelivery(): Promise<unknown> {
    this.#keeping ??= this.#context.keepDelivery(this.#reserve);
    return this.#keeping;
  }

  /** Why the attempt of this response has no outcome. */
  #causeOf(response: Judged): string {
    if (this.#answersBrokenBody(response.status)) return "disconnect";
    return hasDied(response) ? causeOfError(response.thrown) : `status ${response.status}`;
  }

  /** Reports the cause, and leaves the end of the lease where it is. */
  async #letLapse(cause: string): Promise<void> {
    await within(this.#context.shared.recordLimitMs, this.#keepalive.stopAfter(0, cause));
    await this.#keepDelivery();
  }

  async #leaveBroken(response: HeldResponse): Promise<void> {
    this.#context.shared.responses.free(this.#share);
    this.#report("died");
    await this.#letLapse("disconnect");
    this.#context.detach(response.forward(this.#context.marks({ status: "unknown" })));
  }

  /** Keeps the key while a handler runs whose caller has a failure already, and stores its response for the retries. */
  async #follow(response: HeldResponse, { ended, late }: RunningWork, ending: Ending): Promise<void> {
    this.#report("unknown");
    this.#context.detach(response.forward(this.#context.marks({ status: "unknown" })));
    // A handler whose end cannot be seen has the rest of its lease.
    if (!ended) await this.#letLapse("timeout");
    const limitMs = ended ? this.#keepalive.until - now() : this.#grant.remainingMs;
    const end = await within(
      limitMs,
      Promise.race([late, ended ?? late]).then((arrived) => ({ arrived })),
    );
    const { saga } = this.#execution;
    const cause = end && ended && !TIMEOUTS.includes(response.status) ? this.#causeOf(response) : "timeout";
    // A retry or a worker continues an unfinished saga, which it cannot once the key is completed.
    if (!end || (saga && saga !== "finished")) return ended && this.#letLapse(cause);
    const { arrived } = end;
    if (arrived && this.#endingOfLate(arrived) === "stored") await this.#recordLate(arrived, false);
    else if (ending === "failed" || ending === "released") await this.#release(cause);
    // Only a response from an error is known to be that of a timeout. The handler may have sent this one itself.
    else if (ending === "stored_failure" && !response.isFromError) await this.#recordFailure();
    else if (ended) await this.#letLapse(cause);
  }

  #endingOfLate(response: WholeResponse): Ending {
    const { headers, body } = response;
    const call = isGrpcWeb(response) ? (statusInHeaders(headers) ?? statusInBody(headers, body)) : undefined;
    return this.#judge(response, call);
  }

  async #recordLate(response: WholeResponse, isOutcomeUnknown: boolean): Promise<void> {
    this.#reportRecord(await this.#record(...this.#encode(response), isOutcomeUnknown));
  }

  /** The lease is extended for the grace period before the response leaves, so that no retry runs meanwhile. */
  async #lapse(response: HeldResponse): Promise<void> {
    const { shared } = this.#context;
    const { graceMs = 0, late } = this.#execution.chosen ?? {};
    const graceEnd = now() + graceMs;
    this.#report("unknown");
    // The application leaves the completion to another process, or to a retry.
    const isLeft = response.status < 400 && this.#execution.chosen?.disposition === "lapses";
    const cause = late ? "timeout" : isLeft ? undefined : this.#causeOf(response);
    const extending = this.#keepalive.stopAfter(graceMs, cause);
    if (graceMs > 0 || cause) await within(shared.recordLimitMs, extending);
    await this.#keepDelivery();
    this.#context.detach(response.forward(this.#context.marks({ status: "unknown" })));
    await extending;
    const reading = late?.then((arrived) => arrived && toEnvelope(arrived)).catch(() => undefined);
    const arrived = reading && (await within(graceEnd - now(), reading));
    if (!arrived) return;
    const ending = this.#endingOfLate(arrived);
    if (ending === "stored" || ending === "stored_failure") return this.#recordLate(arrived, ending !== "stored");
    const refusal = ending === "refused" ? this.#encode(arrived)[0] : undefined;
    if (ending !== "lapses") this.#report(await this.#release(ending === "failed" && this.#causeOf(arrived), refusal));
  }

  /** Of a request that was compared in part no response is replayed: another request may have the same beginning. */
  #encode(response: WholeResponse): [Envelope, Unavailable | undefined] {
    const { rules } = this.#context;
    const isReplayable = response.body.length <= rules.maxResponseBytes && !this.#reserve.request?.partial;
    if (isReplayable) return [this.#encodeWhole(response), undefined];
    return [encodeOutcome(response.status, "size-exceeded", hex(sha256(response.body))), "size-exceeded"];
  }

  /** Warns if the result lacks the session of the response, or the protection of its page. */
  #encodeWhole(response: WholeResponse): Envelope {
    const { endpoint, exchange, rules, shared } = this.#context;
    const isPage = valuesOf(response.headers, "content-type")[0]?.startsWith("text/html");
    for (const [name] of response.headers) {
      const isNeeded = name === "set-cookie" || (isPage && PAGE_HEADERS.includes(name));
      if (isNeeded && !selectsHeader(rules, name)) shared.warnOnce(`${UNSTORED}: ${name}`, { endpoint });
    }
    const envelope = encodeResponse(response, rules);
    if (rules.headers.includes("set-cookie"))
      envelope.headers.push(...storedCookies(response.headers, this.#reserve.key, exchange.headers));
    return envelope;
  }

  #annotate(envelope: Envelope, isOutcomeUnknown: boolean): Envelope {
    return annotate(envelope, { isOutcomeUnknown, requestSha256: this.#upload?.sha256 });
  }

  async #record(
    response: Envelope,
    unavailable: Unavailable | undefined,
    isOutcomeUnknown: boolean,
  ): Promise<Recorded> {
    const envelope = this.#annotate(response, isOutcomeUnknown);
    try {
      const { retentionMs } = this.#context.rules;
      const { recorded, expiresAt } = await completePersistently(this.#grant, this.#keepalive, envelope, retentionMs);
      if (recorded !== "late") return { status: "executed", expiresAt, unavailable };
      const first = await this.#context.shared.client.reserve({ ...this.#reserve, waitMs: 0 });
      if (first.outcome === "replay") return { status: "replayed", replay: first };
      if (first.outcome === "granted") await first.grant.release();
      return { status: "unrecorded" };
    } catch (error) {
      if (unavailable || !isEnvelopeRefused(error)) return { status: "unrecorded", error };
      this.#context.shared.warnOnce(ENVELOPE_REFUSED, { endpoint: this.#context.endpoint, error });
      // The outcome alone always fits.
      return this.#record(encodeOutcome(envelope.status, "size-exceeded"), "size-exceeded", isOutcomeUnknown);
    }
  }

  #reportLateFailure(): void {
    const { endpoint, shared } = this.#context;
    const fields = { endpoint, tenant: this.#grant.tenant, keySha256: hex(sha256(this.#grant.key)) };
    shared.client.log("the application failed after its response was stored", fields);
    this.#context.report("failed-late");
  }

  #reportRecord(recorded: Recorded): void {
    if (recorded.status === "unrecorded") this.#report("unrecorded", recorded.error);
    else this.#report("executed");
  }

  /** The verdict of an exception is `died`, whether its key is completed or lapses. */
  #report(verdict: Verdict, error?: unknown): void {
    if (!this.#hasDied || verdict === "unrecorded") this.#context.report(verdict, error);
    this.#hasDied ||= verdict === "died";
  }
}
