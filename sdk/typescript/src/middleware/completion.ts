// Finishes an execution: stores its response or outcome, releases the key or lets the lease expire, and answers the
// caller.

import type { Grant } from "../client/grant.js";
import { completePersistently, ENVELOPE_REFUSED, isEnvelopeRefused, type Keepalive } from "../client/lease.js";
import type { Envelope, Replay, Reserve } from "../client/types.js";
import type { Execution } from "../execution.js";
import { storedCookies } from "../http/cookies.js";
import { endingOfCall, isGrpcWeb, statusInBody, statusInHeaders } from "../http/grpc-web.js";
import { type Unavailable, valuesOf } from "../http/headers.js";
import { CHANGES_KEYS } from "../http/key-advice.js";
import { type Ending, endingOfStatus, endingOfUnknownEffect } from "../http/rules.js";
import { encodeOutcome, encodeResponse, toEnvelope, type WholeResponse } from "../http/stored-response.js";
import { hex } from "../platform/bytes.js";
import { now } from "../platform/clock.js";
import { createSha256, sha256 } from "../platform/sha256.js";
import { within } from "../platform/timers.js";
import { type BufferedResponse, bufferResponse } from "./buffering.js";
import type { HeldResponse, RunningWork, Upload } from "./exchange.js";
import { storeRedirect } from "./redirects.js";
import type { RequestContext } from "./request-context.js";
import { isFromOtherService, noteThrownStatus } from "./thrown-statuses.js";

const PAGE_HEADERS = ["x-frame-options", "content-security-policy"];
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

export class Completion {
  readonly #context: RequestContext;
  readonly #reserve: Reserve;
  readonly #grant: Grant;
  readonly #keepalive: Keepalive;
  readonly #upload: Upload | undefined;
  /** The memory of the buffered response. */
  readonly #share = { bytes: 0 };
  #body: Promise<BufferedResponse> | undefined;

  constructor(
    context: RequestContext,
    reserve: Reserve,
    grant: Grant,
    keepalive: Keepalive,
    upload: Upload | undefined,
  ) {
    this.#context = context;
    this.#reserve = reserve;
    this.#grant = grant;
    this.#keepalive = keepalive;
    this.#upload = upload;
  }

  /** Resolves when the outcome is recorded, or will not be. The caller may have its response long before. */
  async finish(response: HeldResponse | undefined, execution: Execution): Promise<void> {
    const { exchange, rules, shared } = this.#context;
    if (!response) {
      this.#context.report("died");
      return this.#endAfterException(execution);
    }
    const isBroken = this.#answersBrokenBody(response.status);
    const chosen = isBroken && execution.chosen?.isImplied ? undefined : execution.chosen;
    let ending: Ending;
    if (chosen) ending = { disposition: chosen.disposition, hasFailed: false };
    // An importer has had effects before its body broke, whatever the application says of its own failures.
    else if (isBroken) ending = endingOfUnknownEffect(rules);
    else ending = isGrpcWeb(response) ? await this.#endingOfCall(response) : endingOfStatus(response.status, rules);
    const { disposition, hasFailed, mayHaveExecuted = false } = ending;
    // After an exception it is unknown what was executed. One that became a 4xx may be the refusal of a request.
    const hasDied = !chosen && response.isFromError && response.status >= 500;
    const work = hasDied || hasFailed ? await exchange.runningWork?.() : undefined;
    if (hasDied || work) this.#leaveUnknown(response, hasDied ? "died" : "unknown");
    if (work) return this.#follow(work, !hasDied && disposition === "released");
    if (hasDied) return;
    if (disposition === "stored") return this.#store(response, execution);
    if (disposition === "lapses") return this.#lapse(response, execution);
    const needsNote = !chosen && !mayHaveExecuted && response.thrown !== undefined;
    // Of a genuine event only a refusal is released, and the 429 that a provider has sent to its handler is a failure.
    if (needsNote && rules.webhook === "signed" && rules.onFailure === "lapse" && isFromOtherService(response.thrown))
      return this.#lapse(response, execution);
    const redirecting = within(shared.recordLimitMs, storeRedirect(this.#context, this.#reserve, response));
    // Both end before the response leaves, so that an immediate retry finds them done.
    const [status] = await Promise.all([
      needsNote ? this.#releaseWithNote(execution) : this.#release(mayHaveExecuted),
      redirecting.catch(() => {}),
    ]);
    this.#context.report(status);
    this.#context.detach(response.forward(this.#context.marks({ status })));
  }

  /**
   * Such a response is not one to the request that the caller has meant. If it were stored, the whole upload would be
   * refused as executed for as long as the key is kept. A 413 is the application's limit, which that upload exceeds too.
   */
  #answersBrokenBody(status: number): boolean {
    return this.#upload?.hasFailed === true && status !== 413;
  }

  /** A call whose status cannot be read ends like any other 200. */
  async #endingOfCall(response: HeldResponse): Promise<Ending> {
    const { rules, shared } = this.#context;
    let code = statusInHeaders(response.headers);
    const body = code === undefined ? await this.#buffer(response) : undefined;
    if (typeof body === "object") code = statusInBody(response.headers, body);
    const ending = code === undefined ? endingOfStatus(response.status, rules) : endingOfCall(code, rules);
    if (ending.disposition !== "stored") shared.responses.free(this.#share);
    return ending;
  }

  /** The first call buffers the body. */
  #buffer(response: HeldResponse): Promise<BufferedResponse> {
    const { exchange, rules, shared } = this.#context;
    const limits = { budget: shared.responses, maxBytes: rules.maxResponseBytes, limitMs: shared.silenceMs };
    this.#body ??= bufferResponse(response, { ...limits, share: this.#share }, () => exchange.isCallerGone());
    return this.#body;
  }

  async #store(response: HeldResponse, execution: Execution): Promise<void> {
    const body = await this.#buffer(response);
    const free = () => this.#context.shared.responses.free(this.#share);
    if (body === "failed") {
      free();
      return this.#leaveUnknown(response, "died");
    }
    await this.#recordAndSend(response, body, free);
    // What fails after a success may be its commit. The caller has the success, so retries get it too.
    if (response.status < 400 && !execution.chosen) response.onLateFailure?.(() => this.#reportLateFailure());
  }

  async #recordAndSend(response: HeldResponse, body: Uint8Array | Unavailable, free: () => void): Promise<void> {
    const { endpoint, shared } = this.#context;
    const { status, headers } = response;
    if (body === "size-exceeded") {
      const hash = createSha256();
      const marks = this.#context.marks({ status: "executed", unavailable: body });
      const sending = response.forward(marks, (chunk) => hash.update(chunk)).finally(free);
      // The request was executed, even if its caller reads the response for longer than the lease is extended.
      const isWhole = await within(this.#keepalive.until - now(), sending).catch(() => false);
      return this.#reportRecord(
        await this.#record(encodeOutcome(status, body, isWhole ? hex(hash.digest()) : undefined), body),
      );
    }
    // A stream may never end, so its outcome is recorded before it begins.
    const [envelope, unavailable] =
      body === "streaming"
        ? [encodeOutcome(status, body), body]
        : this.#encode({ status, headers, body, trailers: response.trailers() });
    const recording = this.#record(envelope, unavailable);
    const recorded = await within(shared.recordLimitMs, recording);
    // If another execution was recorded first, this caller gets that response, like all others.
    if (recorded?.status === "replayed" && !this.#context.replay(recorded.replay, this.#reserve)) return free();
    const facts = recorded?.status === "executed" ? recorded : ({ status: "unrecorded", unavailable } as const);
    if (facts.status === "executed" && !facts.unavailable)
      response.onLateCookie?.(() => shared.warnOnce(LATE_COOKIE, { endpoint }));
    this.#context.detach(response.forward(this.#context.marks(facts)).finally(free));
    const last = recorded ?? (await recording);
    this.#context.report(facts.status, "error" in last ? last.error : undefined);
  }

  /** Lets a retry run at once. A Release says that nothing was executed, and a lapse flags the next attempt. */
  async #release(mayHaveExecuted: boolean): Promise<"released" | "unknown"> {
    this.#keepalive.stop();
    const ending = mayHaveExecuted ? this.#keepalive.stopAndLapse() : this.#grant.release();
    const result = await within(this.#context.shared.recordLimitMs, ending).catch(() => undefined);
    return result?.held ? "released" : "unknown";
  }

  /** The release follows the note even if the response has left by then, or a slow store would hold a limiter's keys. */
  async #releaseWithNote(execution: Execution): Promise<"released" | "unknown"> {
    const { shared } = this.#context;
    const noting = noteThrownStatus(shared, this.#reserve, execution);
    const ending = noting.then((isNoted) => (isNoted ? this.#release(false) : undefined));
    return (await within(shared.recordLimitMs, ending)) ?? "unknown";
  }

  /** An exception stops no other promise, so the lease runs out. One that is a response ends it at once. */
  async #endAfterException({ chosen }: Execution): Promise<void> {
    const { exchange, rules, shared } = this.#context;
    if (chosen?.graceMs) return this.#keepalive.stopAndHold(chosen.graceMs);
    if (!exchange.hasThrownResponse || rules.keepsLease || chosen?.disposition === "lapses") return;
    const lapsing = this.#keepalive.stopAndLapse({ mayRelease: rules.onLapse === "regrant" });
    await within(shared.recordLimitMs, lapsing).catch(() => {});
  }

  #leaveUnknown(response: HeldResponse, verdict: "died" | "unknown"): void {
    this.#context.report(verdict);
    this.#context.detach(response.forward(this.#context.marks({ status: "unknown" })));
  }

  /** Holds the key while a handler runs whose caller has a failure already, and stores its response for the retries. */
  async #follow({ ended, late }: RunningWork, mayRelease: boolean): Promise<void> {
    // A handler whose end cannot be seen has the rest of its lease.
    if (!ended) this.#keepalive.stop();
    const limitMs = ended ? this.#keepalive.until - now() : this.#grant.remainingMs;
    const end = await within(
      limitMs,
      Promise.race([late, ended ?? late]).then((arrived) => ({ arrived })),
    );
    if (end?.arrived && this.#storesLate(end.arrived))
      this.#reportRecord(await this.#record(...this.#encode(end.arrived)));
    else if (end && mayRelease) await this.#release(true);
  }

  #storesLate(response: WholeResponse): boolean {
    if (response.status >= 500 || this.#answersBrokenBody(response.status)) return false;
    return this.#endingOfWhole(response).disposition === "stored";
  }

  #endingOfWhole(response: WholeResponse): Ending {
    const { status, headers, body } = response;
    const code = isGrpcWeb(response) ? (statusInHeaders(headers) ?? statusInBody(headers, body)) : undefined;
    return code === undefined ? endingOfStatus(status, this.#context.rules) : endingOfCall(code, this.#context.rules);
  }

  /** The lease is extended for the grace period before the response leaves, so that a retry finds the key held. */
  async #lapse(response: HeldResponse, execution: Execution): Promise<void> {
    const { shared } = this.#context;
    const { graceMs = 0, late } = execution.chosen ?? {};
    const graceEnd = now() + graceMs;
    this.#context.report("unknown");
    const holding = this.#keepalive.stopAndHold(graceMs);
    if (graceMs > 0) await within(shared.recordLimitMs, holding);
    this.#context.detach(response.forward(this.#context.marks({ status: "unknown" })));
    await holding;
    const reading = late?.then((arrived) => arrived && toEnvelope(arrived)).catch(() => undefined);
    const arrived = reading && (await within(graceEnd - now(), reading));
    if (!arrived) return;
    const { disposition, mayHaveExecuted = false } = this.#endingOfWhole(arrived);
    if (disposition === "released") this.#context.report(await this.#release(mayHaveExecuted));
    if (disposition === "stored") this.#reportRecord(await this.#record(...this.#encode(arrived)));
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
      if (isNeeded && !rules.headers.includes(name)) shared.warnOnce(`${UNSTORED}: ${name}`, { endpoint });
    }
    const envelope = encodeResponse(response, rules);
    if (rules.headers.includes("set-cookie"))
      envelope.headers.push(...storedCookies(response.headers, this.#reserve.key, exchange.headers));
    return envelope;
  }

  async #record(envelope: Envelope, unavailable: Unavailable | undefined): Promise<Recorded> {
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
      return this.#record(encodeOutcome(envelope.status, "size-exceeded"), "size-exceeded");
    }
  }

  #reportLateFailure(): void {
    const { endpoint, shared } = this.#context;
    const fields = { endpoint, tenant: this.#grant.tenant, keySha256: hex(sha256(this.#grant.key)) };
    shared.client.log("the application failed after its response was stored", fields);
    this.#context.report("failed-late");
  }

  #reportRecord(recorded: Recorded): void {
    if (recorded.status === "unrecorded") this.#context.report("unrecorded", recorded.error);
    else this.#context.report("executed");
  }
}
