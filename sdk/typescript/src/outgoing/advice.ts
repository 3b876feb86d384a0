// What a response says about sending its request again.

type Head = Pick<Response, "status" | "headers">;

const TRANSIENT_STATUSES = [408, 425, 429, 500, 502, 503, 504];

/** How long to wait at least before a resend; `undefined` if the response invites none. */
export function retryDelayMs(response: Head, nowUnixMs: number): number | undefined {
  if (!invitesRetry(response)) return undefined;
  const value = response.headers.get("retry-after")?.trim() ?? "";
  if (/^\d+$/.test(value)) return Number(value) * 1000;
  return value.endsWith(" GMT") ? Math.max(0, Date.parse(value) - nowUnixMs) || 0 : 0;
}

/**
 * Whether a response ends its operation, so that its key can be forgotten. It does not while it invites a retry or
 * leaves open whether the operation was executed: a 5xx that is not stored, or the problem `outcome-unknown`. The body
 * stays unread. After `Idempotency-Outcome: unknown` or the problem `other-caller`, look the result up.
 */
export async function isFinal(response: Response): Promise<boolean> {
  const { status, headers } = response;
  if (headers.get("idempotency-outcome") === "unknown") return true;
  // These refuse the credentials: after a new login the same key runs, or shows what an earlier send has done.
  if (status === 401 || status === 407) return false;
  if (isStored(response)) return true;
  // So may a 403 that is not stored. A stored one answers the request itself, whose correction needs a new key.
  if (status === 403) return false;
  if (status >= 500 || invitesRetry(response) || headers.get("idempotency-status") === "unknown") return false;
  if (status !== 409 && status !== 423) return true;
  const problem = await response
    .clone()
    .json()
    .catch(() => undefined);
  return problem?.code !== "outcome-unknown" && problem?.code !== "in-progress";
}

function invitesRetry(response: Head): boolean {
  const { status, headers } = response;
  if (isStored(response) || headers.get("idempotency-outcome") === "unknown") return false;
  const advice = headers.get("stripe-should-retry");
  if (advice === "true" || advice === "false") return advice === "true";
  // A 409 or 423 of the application is an answer; that of a key in progress says when to come back.
  return status === 409 || status === 423 ? headers.has("retry-after") : TRANSIENT_STATUSES.includes(status);
}

/** Every resend gets the same response. */
export function isStored({ headers }: Head): boolean {
  return headers.get("idempotent-replayed") === "true" || headers.get("idempotency-status") === "executed";
}
