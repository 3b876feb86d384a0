// The messages of the call End: the facts that a client reports about an attempt, and what the store has decided.
// proto/holdfast/v1/reservations.proto describes each member.

import type { Unavailable } from "../http/headers.js";
import type { Disposition, RuleOptions } from "../http/rules.js";
import type { Envelope, HeaderLines, KeyState, Replay, Reserve, Sender } from "./types.js";
import * as wire from "./wire.js";

/** The list of a program that stores no status. An empty one would stand for that of the policy. */
const NO_STATUSES = [100];

/** How an attempt has ended, and what its program has stated. */
export interface Ending extends Pick<RuleOptions, "onFailure" | "statuses" | "profile" | "retentionMs"> {
  kind?: Reserve["kind"];
  response?: Envelope | undefined;
  otherHeaders?: HeaderLines | undefined;
  unavailable?: Unavailable | undefined;
  bodySha256?: string | undefined;
  /** The type of what the work has thrown. */
  exception?: string | undefined;
  interruption?: "timeout" | "disconnect" | "upload" | undefined;
  receivedStatuses?: number[] | undefined;
  mayContinue?: boolean | undefined;
  leaseMs?: number | undefined;
  triedBefore?: boolean | undefined;
  recoverable?: boolean | undefined;
  disposition?: Disposition | undefined;
  sender?: Sender | undefined;
  path?: string | undefined;
}

/** What the store has done with the key. */
export type Ended =
  | { outcome: "stored"; expiresAt: Date; isOutcomeUnknown: boolean; unavailable: Unavailable | undefined }
  | { outcome: "released" }
  | { outcome: "held" | "lapses"; cause: string | undefined }
  | { outcome: "late"; first: Replay | undefined }
  | { outcome: "stale_token"; state: KeyState };

/** The message of an exception may have personal data, so the store gets only this. */
export function typeOfError(error: unknown): string {
  return Object(error).constructor?.name || "Error";
}

/** Whether the key is still under its lease, and has no outcome. */
export function isUnsettled({ outcome }: Ended): boolean {
  return outcome === "held" || outcome === "lapses";
}

export function endMessage(ending: Ending): wire.Message {
  return {
    kind: ending.kind,
    response: ending.response && wire.envelopeMessage(ending.response),
    other_headers: ending.otherHeaders,
    unavailable: ending.unavailable,
    body_sha256: ending.bodySha256,
    exception: ending.exception,
    interruption: ending.interruption,
    received_statuses: ending.receivedStatuses,
    may_continue: ending.mayContinue || undefined,
    lease_ms: ending.leaseMs,
    tried_before: ending.triedBefore || undefined,
    recoverable: ending.recoverable || undefined,
    disposition: ending.disposition,
    on_failure: ending.onFailure,
    statuses: ending.statuses?.length === 0 ? NO_STATUSES : ending.statuses,
    profile: ending.profile === "default" ? undefined : ending.profile,
    retention_ms: ending.retentionMs,
    sender: ending.sender && wire.senderMessage(ending.sender),
    path: ending.path,
  };
}

export function readEnded(message: wire.Message): Ended {
  const outcome = wire.oneOf(message.outcome, "stored", "released", "held", "lapses", "late", "stale_token");
  switch (outcome) {
    case "stored":
      return {
        outcome,
        expiresAt: wire.date(message.expires_at_unix_ms),
        isOutcomeUnknown: message.outcome_unknown === true,
        unavailable: message.unavailable ? wire.oneOf(message.unavailable, "size-exceeded", "streaming") : undefined,
      };
    case "released":
      return { outcome };
    case "held":
    case "lapses":
      return { outcome, cause: wire.optional(message.cause, wire.text) };
    case "late":
      return { outcome, first: wire.optional(message.first, (first) => wire.replay(wire.object(first))) };
    case "stale_token":
      return { outcome, state: wire.state(message.state) };
  }
}
