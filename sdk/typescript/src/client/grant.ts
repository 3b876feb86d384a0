// A grant as the application holds it: when it may be started, and the calls that end it.

import { childKey } from "../keys.js";
import type { Log } from "../log.js";
import { base64, toBytes } from "../platform/bytes.js";
import { now } from "../platform/clock.js";
import type { Answer, Caller } from "./caller.js";
import { type Ended, type Ending, endMessage, isUnsettled, readEnded } from "./ending.js";
import { HoldfastError } from "./errors.js";
import type { Checkpoint, Completed, EnvelopeInit, FencingToken, Held, HomeEpoch, KeyState } from "./types.js";
import * as wire from "./wire.js";

const NO_OUTCOME = "an attempt has no outcome, so its key will be held unless a response follows";
const LATE_COPY = "a lost send of a checkpoint can replace a later one, so a retry may repeat steps without a flag";

/**
 * The permission to execute one request once. Call {@link start}, execute the effect, then call {@link complete}; if
 * nothing was executed, call {@link release}. A grant that gets neither lapses, and the key's policy decides.
 */
export class Grant {
  readonly tenant: string;
  readonly key: string;
  /** For the target of the effect, which refuses a lower one. */
  readonly fencing: FencingToken;
  /** The number of this attempt, from 1. */
  readonly attempt: number;
  /** An earlier attempt may have executed: reconcile before you execute. */
  readonly possibleDuplicate: boolean;
  /** If this attempt ends without an outcome, the key is held: no retry runs until it is resolved. */
  readonly holds: boolean;
  /** The store returned this grant before, and that response was lost. */
  readonly repeated: boolean;
  /** The checkpoint that an earlier attempt stored. */
  readonly previousCheckpoint: Checkpoint | undefined;
  /** The lease in full; {@link remainingMs} is what is left of it. */
  readonly leaseMs: number;
  readonly #caller: Caller;
  readonly #token: string;
  readonly #startBy: number;
  readonly #onRelease: (() => void) | undefined;
  readonly #log: Log | undefined;
  #finishBy: number;
  #isStarted = false;
  #hasWarned = false;

  /** @internal The times count from before the send; the store counts from its receipt, which is later. */
  constructor(
    caller: Caller,
    { tenant, key }: { tenant: string; key: string },
    { message, sentAt }: Answer,
    onRelease?: () => void,
    log?: Log,
  ) {
    this.tenant = tenant;
    this.key = key;
    this.fencing = wire.fencing(message);
    this.attempt = wire.number(message.attempt);
    this.possibleDuplicate = wire.flag(message.possible_duplicate);
    this.holds = message.holds === true;
    this.repeated = wire.flag(message.repeated);
    this.previousCheckpoint = wire.optional(message.checkpoint, wire.checkpoint);
    this.leaseMs = wire.number(message.lease_ms);
    this.#caller = caller;
    this.#onRelease = onRelease;
    this.#log = log;
    this.#token = wire.text(message.token);
    this.#finishBy = sentAt + wire.number(message.finish_within_ms);
    this.#startBy = Math.min(sentAt + wire.number(message.start_within_ms), this.#finishBy);
  }

  /** Names the grant in every call. Another process needs it to complete the grant. */
  get token(): string {
    return this.#token;
  }

  /** How long the grant may still be started, or once it is started, how long its lease still runs. */
  get remainingMs(): number {
    return Math.max(0, (this.#isStarted ? this.#finishBy : this.#startBy) - now());
  }

  /** The key for a downstream call in one step of this execution. */
  child(step: string): string {
    return childKey(this.key, step);
  }

  /**
   * Marks the grant as started. Call it directly before the effect, without an `await` in between.
   *
   * @throws {HoldfastError} `grant-late` if the time to start is over. Nothing may be executed then.
   */
  start(): void {
    if (!this.tryStart()) throw lateGrant();
  }

  /** Like {@link start}, but returns false if the time to start is over. */
  tryStart(): boolean {
    this.#isStarted ||= this.remainingMs > 0;
    return this.#isStarted;
  }

  /**
   * Stores the response of the effect. It is safe to repeat until it succeeds, also after the lease has expired.
   *
   * @param options.retentionMs How long the response is kept. Default: as the policy says.
   */
  async complete(response: EnvelopeInit, options: { retentionMs?: number | undefined } = {}): Promise<Completed> {
    this.#isStarted = true;
    const members = { envelope: wire.envelopeMessage(response), retention_ms: options.retentionMs };
    const { message, epoch } = await this.#call("/v1/complete", members, { mayMove: true });
    const recorded = wire.oneOf(message.recorded, "answer", "repeated", "late");
    const expiresAt = wire.date(message.expires_at_unix_ms);
    if (recorded !== "late") this.#keepForFailover("/v1/complete", members, epoch, expiresAt);
    return { recorded, expiresAt };
  }

  /** Gives the grant back: **nothing was executed**, and the next attempt may execute. */
  async release(): Promise<Held> {
    const result = wire.held((await this.#call("/v1/release", {}, { mayMove: true })).message, "released");
    this.#afterRelease(result.held ? undefined : result.state);
    return result;
  }

  /** @internal Reports how the attempt has ended, and returns what the store has decided. It is safe to repeat. */
  async end(ending: Ending): Promise<Ended> {
    const members = endMessage(ending);
    const { message, epoch, sentAt } = await this.#call("/v1/end", members, { mayMove: true });
    const ended = readEnded(message);
    if (ended.outcome === "stored") this.#keepForFailover("/v1/end", members, epoch, ended.expiresAt);
    if (isUnsettled(ended) && ending.leaseMs) this.#finishBy = sentAt + ending.leaseMs;
    if (ended.outcome === "released") this.#afterRelease(undefined);
    if (ended.outcome === "stale_token") this.#afterRelease(ended.state);
    return ended;
  }

  /**
   * Restarts the lease, counted from before the request is sent. After an error, assume that it was not extended.
   *
   * @param cause For an operator, if the attempt has ended without an outcome: `timeout`, `disconnect`, `exception` and
   * its type, or `status` and its number.
   */
  async extend(leaseMs: number = this.leaseMs, cause?: string): Promise<Held> {
    const { message, sentAt } = await this.#call("/v1/extend", { lease_ms: Math.ceil(leaseMs), cause });
    const result = wire.held(message, "extended");
    this.#finishBy = result.held ? sentAt + wire.number(message.lease_ms) : 0;
    return result;
  }

  /** Stores a checkpoint, for the next attempt or a worker that claims the key. A text is stored as its UTF-8. */
  async checkpoint(name: string, data?: string | Uint8Array): Promise<Held> {
    const checkpoint = { name, data_base64: base64(toBytes(data)) };
    const { message, isFirstEffect } = await this.#call("/v1/checkpoint", { checkpoint });
    // The store keeps only the checkpoints of a saga in order.
    if (!isFirstEffect && !name.startsWith("saga:")) this.#log?.(LATE_COPY, { checkpoint: name });
    return wire.held(message, "checkpointed");
  }

  /** @internal Logs, once, why the key is about to be held. */
  warnOfHold(cause: string): void {
    if (this.#hasWarned) return;
    this.#hasWarned = true;
    this.#log?.(NO_OUTCOME, { tenant: this.tenant, key: this.key, cause });
  }

  /** @internal Takes one resend from the client's retry budget, for a call that is made again. */
  tryResend(): boolean {
    return this.#caller.budget.tryResend(now());
  }

  #keepForFailover(path: string, members: object, epoch: HomeEpoch | undefined, expiresAt: Date): void {
    // Only its own region completes a `local` grant, which has epoch 0.
    if (!epoch || this.fencing.epoch === 0n) return;
    const message = { tenant: this.tenant, key: this.key, token: this.#token, ...members };
    this.#caller.recent.keep(path, message, epoch, expiresAt);
  }

  /** `stale` is the state of the key, if the grant could not be released. */
  #afterRelease(stale: KeyState | undefined): void {
    // A resent call is stale if a lost Reserve was granted in between. Other states do not count: after a completion the
    // request has run, and a failover may bring its grant back.
    if (!stale || stale === "held") this.#onRelease?.();
  }

  #call(path: string, members: object, { mayMove = false } = {}): Promise<Answer> {
    const route = { tenant: this.tenant, key: this.key };
    return this.#caller.call({
      route,
      mayMove,
      isOfGrant: true,
      request: () => ({ path, body: { ...route, token: this.#token, ...members } }),
    });
  }
}

export function lateGrant(): HoldfastError {
  const message = "the start deadline of the grant has passed: reserve the same key again";
  return new HoldfastError({ code: "grant-late", message, definite: false, retryAfterMs: 0 });
}
