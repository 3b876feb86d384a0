// Values that calls take and return.

/** Header lines in the order in which they were sent. One character of a value is one byte. */
export type HeaderLines = [name: string, value: string][];

/** A stored response. */
export interface Envelope {
  status: number;
  headers: HeaderLines;
  body: Uint8Array;
}

/** A response to store. A text is stored as its UTF-8. */
export interface EnvelopeInit {
  status: number;
  headers?: HeaderLines | Record<string, string> | undefined;
  body?: string | Uint8Array | undefined;
}

/** A named recovery point: up to 64 bytes of name and 8 KiB of data. */
export interface Checkpoint {
  name: string;
  data: Uint8Array;
}

/** The epoch in which an outcome was decided. */
export interface HomeEpoch {
  home: string;
  partition: number;
  epoch: bigint;
}

/** Grows with every grant of a key. The target of an effect refuses one that is lower than the last it has seen. */
export class FencingToken {
  constructor(
    readonly epoch: bigint,
    readonly sequence: bigint,
  ) {}

  /**
   * Parses `<epoch>.<sequence>`, the value of the header `Holdfast-Fencing-Token`.
   *
   * @throws {SyntaxError}
   */
  static parse(text: string): FencingToken {
    const [, epoch, sequence] = /^(\d{1,20})\.(\d{1,20})$/.exec(text) ?? [];
    if (epoch && sequence) return new FencingToken(BigInt(epoch), BigInt(sequence));
    throw new SyntaxError("the text is not a fencing token: expected <epoch>.<sequence>, such as 1.42");
  }

  /** Negative if this token is older than `other`, 0 if they are equal, else positive. */
  compare(other: FencingToken): number {
    return Math.sign(Number(this.epoch - other.epoch || this.sequence - other.sequence));
  }

  /** `<epoch>.<sequence>`. */
  toString(): string {
    return `${this.epoch}.${this.sequence}`;
  }

  /** The same text: JSON has no 64-bit numbers. */
  toJSON(): string {
    return this.toString();
  }
}

/** The state of a key. `held` means in progress. A key that a policy holds is `outcome_unknown`. */
export type KeyState = "absent" | "held" | "lapsed" | "outcome_unknown" | "released" | "completed";

/** A request for the store to fingerprint by the endpoint's policy. */
export interface DescribedRequest {
  method: string;
  /** The path with its query. */
  path: string;
  headers?: HeaderLines | Record<string, string> | undefined;
  body?: string | Uint8Array | undefined;
  /** `body` is only the beginning of the request's body. */
  partial?: boolean | undefined;
}

/** @internal What a request shows of its sender. Digests are in hex. */
export interface Sender {
  host: string;
  fields: [name: string, digest: string][];
  caller?: string | undefined;
  jointDigest?: string | undefined;
}

/** A request to reserve a key. It has either the `request` itself or a `digest` of it, of 1 to 64 bytes. */
export type Reserve = ({ request: DescribedRequest; digest?: never } | { digest: Uint8Array; request?: never }) & {
  tenant: string;
  key: string;
  /** The name that selects the policy. Default: method and path of `request`, else `default`. */
  endpoint?: string | undefined;
  /** Default: that of the policy. */
  leaseMs?: number | undefined;
  /** How long to wait while another attempt is in flight, up to 60,000. Default: 0. */
  waitMs?: number | undefined;
  /** The work is safe to repeat, so the key is not held after a lapse. `critical` and a written `hold` overrule it. */
  repeatable?: boolean | undefined;
  /** The id under which the service logs the work. If the key is held, an operator sees its first 128 characters. */
  correlationId?: string | undefined;
  /** @internal Unless `shared`, the key belongs to this caller. */
  sender?: Sender | undefined;
  /** @internal */
  shared?: boolean | undefined;
  /** @internal Set if a queue or a sender delivers the work again after a refusal. */
  kind?: "job" | "signed_webhook" | "unverified_webhook" | undefined;
  /** The caller's name in the store's metrics. Default: that of the client. */
  clientVersion?: string | undefined;
  /** @internal Nothing is executed if the call fails, so a grant that the call leaves behind can be released. */
  failsClosed?: boolean | undefined;
  /** @internal The request may run if the call fails, so the gate is passed. */
  failsOpen?: boolean | undefined;
  /** @internal Middleware makes the call for a request that has not begun. It is refused while its node is behind. */
  isNewRequest?: boolean | undefined;
  /** Stops the wait for the outcome. A grant that arrives afterwards is released. */
  signal?: AbortSignal | undefined;
};

/** The request was executed before: return its response. */
export interface Replay {
  outcome: "replay";
  envelope: Envelope;
  fencing: FencingToken;
  completedAt: Date;
  expiresAt: Date;
}

/** A limit refuses new grants. */
export interface Limited {
  outcome: "limited";
  limit: string;
  retryAfterMs: number;
  /** The number of keys that it allows, if it counts keys. */
  quota: number | undefined;
  /** The time window of `quota`, in seconds. */
  windowSeconds: number | undefined;
}

/** An outcome that neither permits an execution nor has its response. */
export type Denial =
  | { outcome: "mismatch" }
  | {
      outcome: "other_caller";
      /** For the log of the service, and never for its caller: what differs, and how to mend that. */
      advice?: string;
      /** @internal The store cannot tell yet, and needs one digest of these fields. */
      digestFields?: string[];
    }
  | { outcome: "in_progress"; retryAfterMs: number }
  | { outcome: "outcome_unknown"; attempt: number; checkpoint: Checkpoint | undefined }
  | { outcome: "in_doubt"; retryAfterMs: number }
  | { outcome: "superseded"; knownEpoch: number }
  | { outcome: "expired" }
  | Limited;

/** A request to claim a key that has lapsed, or whose outcome is unknown. */
export interface Claim {
  tenant: string;
  key: string;
  /** The name of the worker, for the key's history. */
  worker: string;
  /** Default: that of the last grant. */
  leaseMs?: number | undefined;
  /** Also takes a released key that has a checkpoint. */
  includeReleased?: boolean | undefined;
  /** Stops the wait for the outcome. A grant that arrives afterwards is released. */
  signal?: AbortSignal | undefined;
}

/** A recorded completion. */
export interface Completed {
  /** `late`: another attempt completed the key first, and retries get that response. */
  recorded: "answer" | "repeated" | "late";
  expiresAt: Date;
}

/** The result of a call under a grant: done, or the grant is no longer the key's current one. */
export type Held = { held: true } | { held: false; state: KeyState };

/** What lists, watches and lookups have in common. */
export interface KeyFacts {
  key: string;
  state: KeyState;
  endpoint: string;
  /** Of the grant that completed the key, else of the last one. */
  fencing: FencingToken | undefined;
  attempt: number;
}

/** The record of a key. */
export interface KeyRecord extends KeyFacts {
  /** @internal In hex. */
  fingerprint: string;
  checkpoint: Checkpoint | undefined;
  envelope: Envelope | undefined;
  completedAt: Date | undefined;
  expiresAt: Date | undefined;
  /** The events of the key, oldest first. */
  history: { at: Date; kind: string; fencing: FencingToken; detail: string }[];
}

/** A key in a list or a watch. */
export interface KeySummary extends KeyFacts {
  changedAt: Date;
  /** In lists only. */
  checkpointName: string | undefined;
  /** In lists only. */
  expiresAt: Date | undefined;
}

/** Selects the keys of a list. */
export interface ListOptions {
  /**
   * Keys that a policy holds are `outcome_unknown`. For the keys in progress, use `listInProgress`.
   * `unfinished`: lapsed, outcome unknown, or released with a checkpoint.
   */
  state?: Exclude<KeyState, "absent" | "held"> | "unfinished" | undefined;
  endpoint?: string | undefined;
  /** Keys of one call, up to 1,000. Default: 100. */
  pageSize?: number | undefined;
  signal?: AbortSignal | undefined;
}

/** Where a watch begins, and how it ends. */
export interface WatchOptions {
  /** The position of an earlier batch. Default: now. */
  after?: string | undefined;
  /** How long one call waits for events, up to 30,000, which is the default. */
  waitMs?: number | undefined;
  signal?: AbortSignal | undefined;
}

/** Events of a watch, each at least once, and the position after them. */
export interface WatchBatch {
  events: KeySummary[];
  position: string;
}

/** The resolved policy of an endpoint. */
export interface Contract {
  /** The name of the policy; `undefined` if the defaults apply. */
  policy: string | undefined;
  revision: number;
  severity: "critical" | "high" | "medium" | "low";
  stage: "off" | "observe" | "optional" | "required" | "strict";
  consistency: string;
  fail: "open" | "closed";
  onLapse: "regrant" | "hold";
  /** `onLapse` is `hold` only because nothing else was chosen, so `repeatable` applies. */
  holdByDefault?: boolean;
  leaseMs: number;
  retentionMs: number;
  /** The stored statuses; `undefined` if those of the profile apply. */
  statuses: number[] | undefined;
  /** The stored response headers. `*` stands for all that can be stored, except cookies and other credentials. */
  headers: string[];
  maxBodyBytes: number;
  /** The request headers that are compared. */
  fingerprintHeaders: string[];
  /** If method and path of a request begin with one of these, their policy may hold the key. */
  pathPrefixes?: string[];
  /** The request header that names the client and its version, in lower case. Absent: `User-Agent`. */
  clientHeader?: string;
  /** Identifies this version of the contract. */
  etag: string | undefined;
}

/** An execution too many, which regions found when they merged their records. */
export interface Conflict {
  /** The idempotency key of its compensation. */
  id: string;
  tenant: string;
  key: string;
  endpoint: string;
  foundAt: Date;
  fencing: FencingToken | undefined;
  /** The responses of the executions that do not count. */
  ran: Envelope[];
  /** The response that retries get. */
  answer: Envelope | undefined;
  /** The worker that has taken it. */
  worker: string | undefined;
}
