// The stage `observe`: the request is executed as without the middleware, while the store is asked what protection
// would have done. It uses a key of its own, so nothing from this stage is replayed once the endpoint is protected.

import type { Ending } from "../client/ending.js";
import { HoldfastError } from "../client/errors.js";
import type { Grant } from "../client/grant.js";
import { Keepalive } from "../client/lease.js";
import { refusalOfDenial, refusalOfError } from "../http/refusals.js";
import { otherHeadersOf } from "../http/stored-response.js";
import { EMPTY } from "../platform/bytes.js";
import { sha256Hex } from "../platform/sha256.js";
import { within } from "../platform/timers.js";
import { MemoryBudget } from "./buffering.js";
import { STATUS_AFTER } from "./completion.js";
import type { HeldResponse } from "./exchange.js";
import { factsOfCause, factsOfException, hasDied, statementsOf } from "./facts.js";
import type { Verdict } from "./options.js";
import type { RequestContext } from "./request-context.js";

/** Executes the request at once, and resolves when its verdict is reported. */
export async function observe(context: RequestContext, tenant: string, key: string): Promise<void> {
  const { exchange } = context;
  // The number of observed requests limits their memory: they take none from protected ones.
  context.freeBody();
  const reading = context.bufferBody(new MemoryBudget(Number.POSITIVE_INFINITY));
  const responding = exchange.execute(undefined);
  context.detach(responding.then((response) => response?.forward({})));
  const compared = await reading;
  if ("code" in compared) return context.report("unseen");
  try {
    const reserve = context.reserveCall(tenant, `observed.${sha256Hex(key)}`, compared);
    const outcome = await context.reserve({ ...reserve, waitMs: 0, kind: undefined });
    if (outcome.outcome === "granted") context.report(await follow(outcome.grant, context, responding));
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
  responding: Promise<HeldResponse | undefined>,
): Promise<Verdict> {
  if (!grant.tryStart()) return "unseen";
  const keepalive = new Keepalive(grant, context.rules.workLimitMs);
  const response = await within(context.rules.workLimitMs, responding);
  keepalive.stop();
  const ending = { ...statementsOf(context), ...factsOf(context, response) };
  const ended = await grant.end(ending).catch(() => undefined);
  return !response || hasDied(response) ? "died" : STATUS_AFTER[ended?.outcome ?? "unrecorded"];
}

/** An observed response is not held back, so the store gets only its head, and keeps only the status. */
function factsOf({ exchange }: RequestContext, response: HeldResponse | undefined): Ending {
  const outcome = (status: number): Ending => ({
    response: { status, headers: [], body: EMPTY },
    unavailable: "size-exceeded",
  });
  if (response)
    return {
      ...outcome(response.status),
      ...factsOfCause(response),
      otherHeaders: otherHeadersOf(response.headers, []),
    };
  if (exchange.hasThrown) return { ...outcome(500), ...factsOfException(exchange.exception) };
  return { interruption: "timeout", mayContinue: true };
}
