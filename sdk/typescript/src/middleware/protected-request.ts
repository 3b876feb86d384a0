// Reserves the key of a protected request, and executes it if it is granted. A caller that hangs up changes nothing once
// the grant is started.

import { HoldfastError } from "../client/errors.js";
import { mayRunAfter } from "../client/gate.js";
import type { Grant } from "../client/grant.js";
import { Keepalive } from "../client/lease.js";
import type { Outcome } from "../client/store-client.js";
import type { Denial, Envelope, Replay, Reserve } from "../client/types.js";
import { Execution } from "../execution.js";
import { hasGrpcWebType } from "../http/headers.js";
import { type Refusal, refusalOfDenial, refusalOfError } from "../http/refusals.js";
import { MAX_FIELDS } from "../http/sender.js";
import { annotationsOf } from "../http/stored-response.js";
import { EMPTY } from "../platform/bytes.js";
import { within } from "../platform/timers.js";
import { Completion } from "./completion.js";
import type { RequestContext } from "./request-context.js";

/** The answer for a sender whose event the store has taken over. */
const KEPT: Envelope = { status: 200, headers: [["idempotency-status", "kept"]], body: EMPTY };
/** After these outcomes a sender may give up before its event has run. */
const KEPT_OUTCOMES = ["in_progress", "outcome_unknown", "limited"];

export class ProtectedRequest {
  readonly #context: RequestContext;
  /** The body is longer than its buffered part, so the rest may still break. */
  readonly #isUploading: boolean;
  readonly #reserve: Reserve;
  #keepalive: Keepalive | undefined;
  #isAbandoned = false;

  constructor(context: RequestContext, reserve: Reserve, isUploading: boolean) {
    this.#context = context;
    this.#reserve = reserve;
    this.#isUploading = isUploading;
  }

  /** Resolves when the outcome is recorded, or will not be. The caller may have its response long before. */
  async run(): Promise<void> {
    const context = this.#context;
    if ((this.#reserve.sender?.fields.length ?? 0) > MAX_FIELDS)
      return context.refuse({ code: "request-not-comparable" });
    let outcome: Outcome;
    try {
      const failsOpen = context.rules.fail === "open";
      outcome = await context.reserve({ ...this.#reserve, isNewRequest: true, failsOpen });
    } catch (error) {
      if (!(error instanceof HoldfastError)) throw error;
      return this.#withoutStore(error);
    }
    context.setEpoch(outcome.epoch);
    if (outcome.outcome === "granted") return this.#execute(outcome.grant);
    if (outcome.outcome === "mismatch")
      return context.refuse({ code: "key-reused", isMessage: hasGrpcWebType(context.exchange.headers) });
    if (outcome.outcome !== "replay") return this.#deny(outcome);
    const difference = this.#isUploading ? await this.#compareWholeBody(outcome) : undefined;
    const refusal = difference ?? context.replay(outcome, this.#reserve);
    if (refusal) context.refuse(refusal);
  }

  /** The process is about to end: nothing more begins, and the key is kept while begun work may continue elsewhere. */
  async abandon(): Promise<void> {
    this.#isAbandoned = true;
    await this.#keepalive?.stopAfter(this.#context.rules.workAfterStopMs);
  }

  async #deny(denial: Denial): Promise<void> {
    const [context, refusal] = [this.#context, refusalOfDenial(denial)];
    const mayBeKept = context.rules.webhook && KEPT_OUTCOMES.includes(denial.outcome);
    if (!mayBeKept || !(await context.keepDelivery(this.#reserve))) return context.refuse(refusal);
    context.report(refusal.code);
    context.detach(context.exchange.respond(KEPT));
  }

  /** The store has compared only the beginning. Another request must not be told that it was executed. */
  async #compareWholeBody({ envelope }: Replay): Promise<Refusal | undefined> {
    const { exchange, rules } = this.#context;
    const { requestSha256 } = annotationsOf(envelope);
    if (!requestSha256) return undefined;
    const sha256 = await within(rules.workLimitMs, exchange.digestBody());
    if (!sha256) return { code: "request-unreadable" };
    return sha256 === requestSha256 ? undefined : { code: "key-reused", isMessage: hasGrpcWebType(exchange.headers) };
  }

  async #withoutStore(error: HoldfastError): Promise<void> {
    const context = this.#context;
    const refusal = refusalOfError(error);
    const mayRun = context.rules.fail === "open" && mayRunAfter(error);
    if (!mayRun || this.#isAbandoned) return context.refuse(refusal, error);
    if (context.exchange.isCallerGone()) return context.refuse(refusal, error, "caller-gone");
    const response = await context.exchange.execute(undefined);
    context.report("unprotected", error);
    context.detach(response?.forward(context.marks({ status: "unprotected" })));
  }

  async #execute(grant: Grant): Promise<void> {
    const { exchange, rules, shared } = this.#context;
    const execution = new Execution(grant, shared.client.log, exchange.headers, shared.pages);
    const isCallerGone = exchange.isCallerGone();
    if (isCallerGone || this.#isAbandoned || !grant.tryStart()) {
      // Nothing was executed. If the release fails, the lease expires.
      await within(shared.recordLimitMs, grant.release()).catch(() => {});
      const detail = "the grant arrived after its start deadline";
      const refusal = { code: "store-unavailable", detail, retryAfterMs: 0 } as const;
      return this.#context.refuse(refusal, undefined, isCallerGone ? "caller-gone" : refusal.code);
    }
    const upload = this.#isUploading ? exchange.watchUpload() : undefined;
    const keepalive = new Keepalive(grant, rules.workLimitMs);
    this.#keepalive = keepalive;
    try {
      const completion = new Completion(this.#context, { reserve: this.#reserve, grant, keepalive, execution, upload });
      await completion.finish(await exchange.execute(execution));
    } finally {
      execution.hasEnded = true;
      keepalive.stop();
    }
  }
}
