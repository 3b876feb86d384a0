// Flags the retry of a request whose framework has answered with the status of an exception, such as 401 or 429.
//
// A limiter throws that before any effect, and a provider's library may throw it after one. A plain release would
// repeat the effect without a flag. A lapse would hold the limiter's keys, and refuse a corrected request. So the key
// is released after a note is written, and later attempts look for the note.
//
// The note is a released record under a child key, so neither reconciliation nor a worker takes it for an execution.
// Under the request's endpoint, notes would use up its quota, and orders would be refused. So they share the endpoint
// of owner records, which the reports of all released stores leave out.

import type { Grant } from "../client/grant.js";
import type { Reserve } from "../client/types.js";
import { type Execution, THROWN_STATUS } from "../execution.js";
import { childKey } from "../keys.js";
import { within } from "../platform/timers.js";
import { OWNER_ENDPOINT } from "./receivers.js";
import type { Shared } from "./request-context.js";

/** Returns whether later attempts will find the note. If not, the key must not be released. Never rejects. */
export async function noteThrownStatus(shared: Shared, reserve: Reserve, execution: Execution): Promise<boolean> {
  const key = childKey(reserve.key, THROWN_STATUS);
  const write = async (call: Reserve) => {
    const note = await shared.client.reserve({ ...call, key, waitMs: 0, failsClosed: true }).catch(() => undefined);
    // The record is a note in any state.
    if (note?.outcome === "granted") await note.grant.release().catch(() => {});
    return note && ["granted", "replay", "mismatch", "in_progress", "outcome_unknown"].includes(note.outcome);
  };
  // With the request in place of a digest, the store would report that this endpoint hides the policy of a path.
  const apart = { tenant: reserve.tenant, key, endpoint: OWNER_ENDPOINT, digest: new Uint8Array(1) };
  if ((await keepsNotesLongEnough(shared, reserve)) && (await write(apart))) return true;
  // A key keeps its longest retention when its endpoint changes.
  if (await write(reserve)) {
    await write(apart);
    return true;
  }
  // In a flood a quota may refuse the second key, just when a limiter throws. A checkpoint needs none, but it binds the
  // key to this request, and must not replace the progress of the application.
  if (execution.hasCheckpoint) return false;
  return (await execution.checkpoint(THROWN_STATUS).catch(() => undefined))?.held ?? false;
}

/** Whether a grant without the flag needs it because of a note. True if the store does not say so in time. */
export async function mayFollowThrownStatus({ client, recordLimitMs }: Shared, grant: Grant): Promise<boolean> {
  if (grant.attempt === 1 || grant.possibleDuplicate) return false;
  if (grant.previousCheckpoint?.name === THROWN_STATUS) return true;
  const looking = client.lookup(grant.tenant, childKey(grant.key, THROWN_STATUS)).then(Boolean, () => true);
  // A lookup that used up the time to start would turn every retry into a 503.
  return (await within(Math.min(recordLimitMs, grant.remainingMs / 2), looking)) ?? true;
}

/**
 * Whether an error has the headers of a response that was received, as those of stripe-node and axios do. Limiters put
 * headers on their errors too, but no `Date`. False proves nothing.
 */
export function isFromOtherService(error: unknown): boolean {
  type Received = { date?: unknown; get?: unknown };
  const { headers, response } = (error ?? {}) as { headers?: Received; response?: { headers?: Received } };
  const received = response?.headers ?? headers;
  return Boolean(typeof received?.get === "function" ? received.get("date") : received?.date);
}

/** A note that expired before its key would lose the flag. False if that is not known. */
async function keepsNotesLongEnough(
  { contracts }: Shared,
  { tenant, endpoint = "", request }: Reserve,
): Promise<boolean> {
  // Under another name, the policy of the request's path may add retention.
  if (request && endpoint !== `${request.method} ${request.path.split("?", 1)[0]}`) return false;
  const [own, ofNotes] = await Promise.all([endpoint, OWNER_ENDPOINT].map((name) => contracts.get(tenant, name)));
  return own !== undefined && ofNotes !== undefined && ofNotes.retentionMs >= own.retentionMs;
}
