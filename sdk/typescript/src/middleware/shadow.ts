// The stage `observe`: the request is executed as without the middleware, while the store is asked what protection
// would have done. It uses a key of its own, so nothing from this stage is replayed once the endpoint is protected.

import { HoldfastError } from "../client/errors.js";
import type { Grant } from "../client/grant.js";
import { Keepalive } from "../client/lease.js";
import { endingOfCall, isGrpcWeb, statusInHeaders } from "../http/grpc-web.js";
import { refusalOfDenial, refusalOfError } from "../http/refusals.js";
import { dispositionOf, type Rules } from "../http/rules.js";
import { encodeOutcome } from "../http/stored-response.js";
import { hex } from "../platform/bytes.js";
import { sha256 } from "../platform/sha256.js";
import { within } from "../platform/timers.js";
import { MemoryBudget } from "./buffering.js";
import type { HeldResponse } from "./exchange.js";
import type { Verdict } from "./options.js";
import type { RequestContext } from "./request-context.js";

/** Executes the request at once, and resolves when its verdict is reported. */
export async function observe(context: RequestContext, tenant: string, key: string): Promise<void> {
  const { exchange, rules, shared } = context;
  // The number of observed requests limits their memory: they take none from protected ones.
  context.freeBody();
  const reading = context.bufferBody(new MemoryBudget(Number.POSITIVE_INFINITY));
  const responding = exchange.execute(undefined);
  context.detach(responding.then((response) => response?.forward({})));
  const compared = await reading;
  if ("code" in compared) return context.report("unseen");
  try {
    const reserve = context.reserveCall(tenant, `observed.${hex(sha256(key))}`, compared);
    const outcome = await shared.client.reserve({ ...reserve, waitMs: 0 });
    if (outcome.outcome === "granted") context.report(await follow(outcome.grant, rules, responding));
    else if (outcome.outcome === "replay") context.report("replayed", undefined, outcome);
    else context.report(refusalOfDenial(outcome).code);
  } catch (error) {
    if (!(error instanceof HoldfastError)) throw error;
    context.report(refusalOfError(error).code, error);
  }
}

/** Ends the grant like that of a protected request. If a call fails, the grant lapses, which is harmless here. */
async function follow(grant: Grant, rules: Rules, responding: Promise<HeldResponse | undefined>): Promise<Verdict> {
  if (!grant.tryStart()) return "unseen";
  const keepalive = new Keepalive(grant, rules.workLimitMs);
  const response = await within(rules.workLimitMs, responding);
  keepalive.stop();
  if (!response || (response.isFromError && response.status >= 500)) return "died";
  // An observed response is not held back, so a status in its body is not seen.
  const code = isGrpcWeb(response) ? statusInHeaders(response.headers) : undefined;
  switch (code === undefined ? dispositionOf(response.status, rules) : endingOfCall(code, rules).disposition) {
    case "stored":
      await grant.complete(encodeOutcome(200, "size-exceeded")).catch(() => {});
      return "executed";
    case "released":
      await grant.release().catch(() => {});
      return "released";
    case "lapses":
      return "unknown";
  }
}
