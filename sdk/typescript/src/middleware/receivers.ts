// Gives each receiver of a signed event its own key, although their endpoints have one name. The first receiver has the
// key that all versions use. Before its handler runs, it writes an owner record under a child key, with its mark as the
// fingerprint. A receiver that finds the mark of another goes on to the next key. Marks cannot tell two receivers from
// one that has moved, so only the first run of an event is without the flag.

import { HoldfastError } from "../client/errors.js";
import type { Grant } from "../client/grant.js";
import type { Outcome } from "../client/store-client.js";
import type { Reserve } from "../client/types.js";
import { CHANGES_KEYS } from "../http/key-advice.js";
import { isOutage, refusalOfDenial } from "../http/refusals.js";
import { childKey, scopedKey } from "../keys.js";
import { hex } from "../platform/bytes.js";
import type { RequestContext } from "./request-context.js";

const MAX_RECEIVERS = 8;
export const OWNER_ENDPOINT = "(webhook receivers)";
const MARK_PART = /.{16}/g;
const ASSUMED =
  "an event came again with another address or other secrets, and counts as a duplicate: " +
  `if these are two receivers, give each its own endpoint name. A new name ${CHANGES_KEYS}`;
const OTHER =
  "an event may have run at another address with other secrets, so it runs as a possible duplicate: " +
  "give each of two receivers its own endpoint name, or keep the old secret of one that has moved. " +
  `A new name ${CHANGES_KEYS}`;

/** Who has got a delivery. `sent` is the key of the event, without its scope. */
export interface Receiver {
  scope: string;
  sent: string;
  mark: Uint8Array;
}

/** Finds the key of one delivery. `run` rejects if a call to the store fails. */
export class KeySearch {
  readonly #context: RequestContext;
  readonly #receiver: Receiver;

  constructor(context: RequestContext, receiver: Receiver) {
    this.#context = context;
    this.#receiver = receiver;
  }

  /** `known` is the outcome of `first` without its wait. Returns `undefined` if all keys are taken. */
  async run(first: Reserve, known: Outcome): Promise<{ reserve: Reserve; outcome: Outcome } | undefined> {
    const { client } = this.#context.shared;
    const { scope, sent } = this.#receiver;
    for (let number = 1; number <= MAX_RECEIVERS; number++) {
      const reserve = { ...first, key: receiverKey(scope, sent, number) };
      let outcome = number === 1 ? known : await client.reserve({ ...reserve, waitMs: 0 });
      if (await this.#leaveToOther(reserve, outcome)) continue;
      if (outcome.outcome === "in_progress" && reserve.waitMs) {
        outcome = await client.reserve(reserve);
        if (await this.#leaveToOther(reserve, outcome)) continue;
      }
      return { reserve, outcome };
    }
    return undefined;
  }

  /** Whether a grant needs the flag because another receiver, which may be this one after a move, has the event. */
  async mayHaveRunElsewhere(grant: Grant): Promise<boolean> {
    const { endpoint, shared } = this.#context;
    const isFirst = grant.key === receiverKey(this.#receiver.scope, this.#receiver.sent, 1);
    const wasReleased = grant.attempt > 1 && !grant.possibleDuplicate;
    const isShared = !isFirst || (wasReleased && (await this.mayHaveSecondReceiver(grant.tenant)));
    if (isShared) shared.warnOnce(OTHER, { endpoint });
    return isShared;
  }

  secondKey(): string {
    return receiverKey(this.#receiver.scope, this.#receiver.sent, 2);
  }

  mayHaveSecondReceiver(tenant: string): Promise<boolean> {
    return this.#context.shared.client.lookup(tenant, this.secondKey()).then(Boolean, () => true);
  }

  /** Returns whether the key is that of another receiver. Releases a grant that will not be used. */
  async #leaveToOther(reserve: Reserve, outcome: Outcome): Promise<boolean> {
    if (outcome.outcome !== "granted")
      return ["replay", "in_progress", "outcome_unknown"].includes(outcome.outcome) && this.#belongsToOther(reserve);
    const { grant } = outcome;
    // If the release fails, the lease expires.
    const release = () => grant.release().catch(() => {});
    // An earlier attempt that may have run had the key first, even if its version wrote no owner record.
    const isUnused = grant.attempt === 1 || !grant.possibleDuplicate;
    try {
      if ((isUnused && (await this.#tryOwn(reserve))) || !(await this.#belongsToOther(reserve))) return false;
    } catch (error) {
      if (error instanceof HoldfastError && isOutage(error) && this.#context.rules.fail === "open") return false;
      await release();
      throw error;
    }
    await release();
    return true;
  }

  async #tryOwn({ tenant, key, failsClosed }: Reserve): Promise<boolean> {
    const { rules, shared } = this.#context;
    const owner = { tenant, key: ownerKey(key), endpoint: OWNER_ENDPOINT, digest: this.#receiver.mark, waitMs: 0 };
    const outcome = await shared.client.reserve({ ...owner, failsClosed });
    if (outcome.outcome === "granted") {
      // The record has the mark in any state.
      await outcome.grant.complete({ status: 204 }, { retentionMs: rules.retentionMs }).catch(() => {});
      return true;
    }
    if (outcome.outcome === "replay") return true;
    if (["mismatch", "in_progress", "outcome_unknown"].includes(outcome.outcome)) return false;
    const { code } = refusalOfDenial(outcome);
    throw new HoldfastError({
      code,
      message: "the receiver of an event was not recorded",
      definite: false,
      retryAfterMs: 1000,
    });
  }

  async #belongsToOther({ tenant, key }: Reserve): Promise<boolean> {
    const { endpoint, shared } = this.#context;
    const owner = await shared.client.lookup(tenant, ownerKey(key));
    const result = owner ? compareMarks(hex(this.#receiver.mark), owner.fingerprint) : "same";
    if (result === "assumed") shared.warnOnce(ASSUMED, { endpoint });
    return result === "other";
  }
}

/** Receivers are numbered from 1. */
export function receiverKey(scope: string, sent: string, number: number): string {
  return scopedKey(number === 1 ? scope : `#${number} ${scope}`, sent);
}

export function ownerKey(key: string): string {
  return childKey(key, "holdfast receiver");
}

/** Marks are in hex. One receiver may change its address or its secrets, so two differ only if both do. */
export function compareMarks(mine: string, theirs: string): "same" | "assumed" | "other" {
  const [address, ...secrets] = mine.match(MARK_PART) ?? [];
  const [theirAddress, ...theirSecrets] = theirs.match(MARK_PART) ?? [];
  const sharesSecret = secrets.some((secret) => theirSecrets.includes(secret));
  if (address === theirAddress) return sharesSecret ? "same" : "assumed";
  return sharesSecret ? "assumed" : "other";
}
