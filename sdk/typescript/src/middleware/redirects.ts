// Repeats a redirect to a retry. After a 307 or 308 the client sends its key to another address, and the key is bound to
// the request there. A retry begins at the first address again, and would be refused as another request. So the
// redirect is stored under a child key, and sent in place of that refusal.

import type { Replay, Reserve } from "../client/types.js";
import { isRedirect } from "../http/ending.js";
import { encodeResponse } from "../http/stored-response.js";
import { childKey } from "../keys.js";
import { EMPTY } from "../platform/bytes.js";
import type { HeldResponse } from "./exchange.js";
import type { RequestContext } from "./request-context.js";

/** Stores a response without its content, if it is such a redirect. Rejects if a call to the store fails. */
export async function storeRedirect(context: RequestContext, reserve: Reserve, response: HeldResponse): Promise<void> {
  const { rules, shared } = context;
  if (!isRedirect(response.status)) return;
  const outcome = await shared.client.reserve(ofRedirect(context, reserve));
  if (outcome.outcome !== "granted") return;
  const headers = response.headers.filter(([name]) => !name.startsWith("content-"));
  const kept = { ...rules, headers: [...rules.headers, "location"] };
  const envelope = encodeResponse({ status: response.status, headers, body: EMPTY }, kept);
  await outcome.grant.complete(envelope, { retentionMs: rules.retentionMs });
}

/** Returns the redirect that this request got earlier, if it got one. Rejects if a call to the store fails. */
export async function findRedirect(context: RequestContext, reserve: Reserve): Promise<Replay | undefined> {
  const { client } = context.shared;
  const child = ofRedirect(context, reserve);
  // A Reserve alone would leave a record for each reused key.
  if ((await client.lookup(child.tenant, child.key))?.state !== "completed") return undefined;
  const outcome = await client.reserve(child);
  // If the release fails, the lease expires.
  if (outcome.outcome === "granted") await outcome.grant.release().catch(() => {});
  return outcome.outcome === "replay" && isRedirect(outcome.envelope.status) ? outcome : undefined;
}

/** The same request under the key of its redirect. */
function ofRedirect({ exchange }: RequestContext, reserve: Reserve): Reserve {
  const key = childKey(reserve.key, `redirect ${exchange.target.split("?", 1)[0]}`);
  return { ...reserve, key, waitMs: 0, repeatable: true, kind: undefined };
}
