// The stage `observe`: the request is executed as without the middleware, while the store is asked what protection
// would have done. It uses a key of its own, so nothing from this stage is replayed once the endpoint is protected.

import { HoldfastError } from "../client/errors.js";
import type { Grant } from "../client/grant.js";
import { Keepalive } from "../client/lease.js";
import { isGrpcWeb, statusInHeaders } from "../http/grpc-web.js";
import { refusalOfDenial, refusalOfError } from "../http/refusals.js";
import { encodeOutcome } from "../http/stored-response.js";
import { hex } from "../platform/bytes.js";
import { sha256 } from "../platform/sha256.js";
import { within } from "../platform/timers.js";
import { MemoryBudget } from "./buffering.js";
import type { HeldResponse } from "./exchange.js";
import { hasDied, judge, judgeException } from "./judgement.js";
import type { Verdict } from "./options.js";
import type { RequestContext } from "./request-context.js";

/** Executes the request at once, and resolves when its verdict is reported. */
export async function observe(context: RequestContext, tenant: string, key: string): Promise<void> {
  const { exchange, shared } = context;
  // The number of observed requests limits their memory: they take none from protected ones.
  context.freeBody();
  const reading = context.bufferBody(new MemoryBudget(Number.POSITIVE_INFINITY));
  const responding = exchange.execute(undefined);
  context.detach(responding.then((response) => response?.forward({})));
  const compared = await reading;
  if ("code" in compared) return context.report("unseen");
  try {
    const reserve = context.reserveCall(tenant, `observed.${hex(sha256(key))}`, compared);
    const outcome = await shared.client.reserve({ ...reserve, waitMs: 0, repeatable: true, kind: undefined });
    if (outcome.outcome === "granted") context.report(await follow(outcome.grant, context, reserve.caller, responding));
    else if (outcome.outcome === "replay") context.report("replayed", undefined, outcome);
    else context.report(refusalOfDenial(outcome).code);
  } catch (error) {
    if (!(error instanceof HoldfastError)) throw error;
    context.report(refusalOfError(error).code, error);
  }
}

/** Ends the grant like that of a protected request. If a call fails, the grant lapses, which is harmless here. */
async function follow(
  grant: Grant,
  context: RequestContext,
  caller: string | undefined,
  responding: Promise<HeldResponse | undefined>,
): Promise<Verdict> {
  if (!grant.tryStart()) return "unseen";
  const keepalive = new Keepalive(grant, context.rules.workLimitMs);
  const response = await within(context.rules.workLimitMs, responding);
  keepalive.stop();
  // An observed response is not held back, so a status in its body is not seen.
  const call = response && isGrpcWeb(response) ? statusInHeaders(response.headers) : undefined;
  const withoutResponse = context.exchange.hasThrown ? judgeException(context) : "lapses";
  const ending = response ? judge(response, context, call) : withoutResponse;
  const envelope = encodeOutcome(200, "size-exceeded");
  const isStored = ending === "stored" || ending === "stored_failure";
  if (isStored) await grant.complete(envelope).catch(() => {});
  else if (ending === "refused" && caller) await grant.refuse(envelope, caller).catch(() => {});
  else if (ending !== "lapses") await grant.release().catch(() => {});
  if (!response || hasDied(response)) return "died";
  if (ending === "lapses") return "unknown";
  return isStored ? "executed" : "released";
}
