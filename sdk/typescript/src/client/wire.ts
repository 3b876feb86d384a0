// The messages of the HTTP/JSON API. Reading checks every member that is used: a response that lacks one is
// `answer-unknown`, never a value with holes.

import { base64, fromBase64, toBytes } from "../platform/bytes.js";
import { HoldfastError, UNKNOWN_ANSWER } from "./errors.js";
import {
  type Checkpoint,
  type Conflict,
  type Contract,
  type Denial,
  type DescribedRequest,
  type Envelope,
  type EnvelopeInit,
  FencingToken,
  type HeaderLines,
  type Held,
  type HomeEpoch,
  type KeyFacts,
  type KeyRecord,
  type KeyState,
  type KeySummary,
  type Limited,
  type Replay,
  type Sender,
} from "./types.js";

export type Message = Record<string, unknown>;

/** Characters of base64 from which {@link toJson} inserts a body. That copies the call, so short ones are spared. */
const LONG_BODY = 4096;

export function unknownAnswer(): never {
  throw new HoldfastError(UNKNOWN_ANSWER);
}

export const text = (value: unknown) => (typeof value === "string" ? value : unknownAnswer());
export const number = (value: unknown) => (typeof value === "number" ? value : unknownAnswer());
export const flag = (value: unknown) => (typeof value === "boolean" ? value : unknownAnswer());
export const date = (value: unknown) => new Date(number(value));
export const state = (value: unknown) => text(value) as KeyState;

export function object(value: unknown): Message {
  return typeof value === "object" && value !== null ? (value as Message) : unknownAnswer();
}

export function optional<T>(value: unknown, read: (value: unknown) => T): T | undefined {
  return value === undefined || value === null ? undefined : read(value);
}

export function list<T>(value: unknown, read: (value: unknown) => T): T[] {
  return Array.isArray(value) ? value.map((item) => read(item)) : unknownAnswer();
}

export function oneOf<const T extends string>(value: unknown, ...names: T[]): T {
  return names.find((name) => name === value) ?? unknownAnswer();
}

/** Reads the token as text, because its numbers can exceed 53 bits. */
export function fencing({ fencing_token }: Message): FencingToken {
  const token = text(fencing_token);
  return /^\d{1,20}\.\d{1,20}$/.test(token) ? FencingToken.parse(token) : unknownAnswer();
}

export function checkpoint(value: unknown): Checkpoint {
  const { name, data_base64 } = object(value);
  return { name: text(name), data: fromBase64(text(data_base64)) };
}

export function envelope(value: unknown): Envelope {
  const { status, headers, body_base64 } = object(value);
  const line = (pair: unknown): [string, string] => [text(object(pair)[0]), text(object(pair)[1])];
  return { status: number(status), headers: list(headers, line), body: fromBase64(text(body_base64)) };
}

/** Parses `<home>/<partition>=<epoch>`. */
export function parseEpoch(header: string | undefined): HomeEpoch | undefined {
  const [, home, partition, epoch] = /^([a-z0-9-]{1,32})\/(\d{1,5})=(\d{1,20})$/.exec(header ?? "") ?? [];
  return home && epoch ? { home, partition: Number(partition), epoch: BigInt(epoch) } : undefined;
}

/** Reads every outcome of Reserve but a grant. */
export function replayOrDenial(message: Message): Replay | Denial {
  const { outcome } = message;
  switch (outcome) {
    case "replay":
      return replay(message);
    case "other_caller":
      return {
        outcome,
        ...(message.advice ? { advice: text(message.advice) } : {}),
        ...(message.digest_fields ? { digestFields: list(message.digest_fields, text) } : {}),
      };
    case "mismatch":
    case "expired":
      return { outcome };
    case "in_progress":
    case "in_doubt":
      return { outcome, retryAfterMs: number(message.retry_after_ms) };
    case "outcome_unknown":
      return { outcome, attempt: number(message.attempt), checkpoint: optional(message.checkpoint, checkpoint) };
    case "superseded":
      return { outcome, knownEpoch: number(message.epoch) };
    default:
      return limited(message);
  }
}

export function replay(message: Message): Replay {
  const times = { completedAt: date(message.completed_at_unix_ms), expiresAt: date(message.expires_at_unix_ms) };
  return { outcome: "replay", envelope: envelope(message.envelope), fencing: fencing(message), ...times };
}

export function limited(message: Message): Limited {
  return {
    outcome: oneOf(message.outcome, "limited"),
    limit: text(message.limit),
    retryAfterMs: optional(message.retry_after_ms, number) ?? 0,
    quota: optional(message.quota, number),
    windowSeconds: optional(message.window_s, number),
  };
}

export function held(message: Message, done: string): Held {
  return oneOf(message.outcome, done, "stale_token") === done
    ? { held: true }
    : { held: false, state: state(message.state) };
}

export function record(message: Message): KeyRecord {
  const event = (value: unknown) => {
    const { at_unix_ms, kind, detail } = object(value);
    return { at: date(at_unix_ms), kind: text(kind), fencing: fencing(object(value)), detail: text(detail) };
  };
  return {
    ...keyFacts(message),
    fingerprint: text(message.fingerprint),
    checkpoint: optional(message.checkpoint, checkpoint),
    envelope: optional(message.envelope, envelope),
    completedAt: optional(message.completed_at_unix_ms, date),
    expiresAt: optional(message.expires_at_unix_ms, date),
    history: list(message.history, event),
  };
}

export function summary(value: unknown): KeySummary {
  const message = object(value);
  return {
    ...keyFacts(message),
    changedAt: date(message.changed_at_unix_ms),
    checkpointName: optional(message.checkpoint_name, text),
    expiresAt: optional(message.expires_at_unix_ms, date),
  };
}

export function contract(message: Message, etag: string | undefined): Contract {
  return {
    policy: optional(message.policy, text),
    revision: number(message.revision),
    severity: oneOf(message.severity, "critical", "high", "medium", "low"),
    stage: oneOf(message.stage, "off", "observe", "optional", "required", "strict"),
    consistency: text(message.consistency),
    fail: oneOf(message.fail, "open", "closed"),
    onLapse: oneOf(message.on_lapse, "regrant", "hold"),
    holdByDefault: message.hold_by_default === true,
    leaseMs: number(message.lease_ms),
    retentionMs: number(message.retention_ms),
    statuses: optional(message.statuses, (statuses) => list(statuses, number)),
    headers: list(message.headers, text),
    maxBodyBytes: number(message.max_body_bytes),
    fingerprintHeaders: list(message.fingerprint_headers, text),
    ...(message.path_prefixes ? { pathPrefixes: list(message.path_prefixes, text) } : {}),
    ...(message.client_header ? { clientHeader: text(message.client_header) } : {}),
    etag,
  };
}

export function conflict(value: unknown): Conflict {
  const message = object(value);
  return {
    id: text(message.id),
    tenant: text(message.tenant),
    key: text(message.key),
    endpoint: text(message.endpoint),
    foundAt: date(message.found_at_unix_ms),
    fencing: optional(message.fencing, () => fencing(message)),
    ran: list(message.ran, envelope),
    answer: optional(message.answer, envelope),
    worker: optional(message.worker, text),
  };
}

export function headerLines(headers: EnvelopeInit["headers"] = []): HeaderLines {
  return (Array.isArray(headers) ? headers : Object.entries(headers)).map(([name, value]) => [
    name.toLowerCase(),
    value,
  ]);
}

export function envelopeMessage({ status, headers, body }: EnvelopeInit): Message {
  return { status, headers: headerLines(headers), body_base64: base64(toBytes(body)) };
}

export function requestMessage({ method, path, headers, body, partial }: DescribedRequest): Message {
  return {
    method,
    path,
    headers: headerLines(headers),
    body_base64: base64(toBytes(body)),
    partial: partial || undefined,
  };
}

export function senderMessage({ host, fields, caller, jointDigest }: Sender): Message {
  return { host: host || undefined, fields: fields.length > 0 ? fields : undefined, caller, joint_digest: jointDigest };
}

/** A long body is inserted afterwards: base64 needs no escapes, and `JSON.stringify` would scan and copy it. */
export function toJson(call: Message): string {
  const name = call.request ? "request" : call.response ? "response" : "envelope";
  const holder = call[name] as { body_base64: string } | undefined;
  if (!holder || holder.body_base64.length < LONG_BODY) return JSON.stringify(call);
  // Within a text, these quotes would be escaped.
  const [before, after] = JSON.stringify({ ...call, [name]: { ...holder, body_base64: "" } }).split('"body_base64":""');
  return `${before}"body_base64":"${holder.body_base64}"${after}`;
}

/** Appends the parameters that have a value. */
export function withQuery(path: string, parameters: Record<string, string | number | undefined>): string {
  const pairs = Object.entries(parameters).flatMap(([name, value]) =>
    value === undefined ? [] : `${name}=${encodeURIComponent(value)}`,
  );
  return pairs.length > 0 ? `${path}?${pairs.join("&")}` : path;
}

function keyFacts(message: Message): KeyFacts {
  return {
    key: text(message.key),
    state: state(message.state),
    endpoint: text(message.endpoint),
    fencing: optional(message.fencing, () => fencing(message)),
    attempt: number(message.attempt),
  };
}
