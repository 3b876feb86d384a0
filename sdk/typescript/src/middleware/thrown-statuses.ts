// Flags the retry of a request whose framework has answered with the status of an exception, such as 401 or 429.
//
// A limiter throws that before any effect, and a provider's library may throw it after one. A plain release would
// repeat the effect without a flag. A lapse would hold the limiter's keys, and refuse a corrected request. So the key
// is released after a note is written, and later attempts look for the note.
//
// The note is a released record under a child key. It has the request's endpoint, so it is kept for as long as the
// released key, and neither reconciliation nor a worker takes it for an execution.

import type { Grant } from "../client/grant.js";
import type { Reserve } from "../client/types.js";
import { type Execution, THROWN_STATUS } from "../execution.js";
import { childKey } from "../keys.js";
import { within } from "../platform/timers.js";
import type { Shared } from "./request-context.js";

/** Returns whether later attempts will find the note. If not, the key must not be released. Never rejects. */
export async function noteThrownStatus({ client }: Shared, reserve: Reserve, execution: Execution): Promise<boolean> {
  const key = childKey(reserve.key, THROWN_STATUS);
  const note = await client.reserve({ ...reserve, key, waitMs: 0, failsClosed: true }).catch(() => undefined);
  // The record is a note in any state.
  if (note?.outcome === "granted") await note.grant.release().catch(() => {});
  if (note && ["granted", "replay", "mismatch", "in_progress", "outcome_unknown"].includes(note.outcome)) return true;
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
