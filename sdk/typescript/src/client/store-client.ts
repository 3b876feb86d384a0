// The calls of the store's API, one method each. `Client` adds what is built from several calls.

import { formatTag, mintTag, parseKey, type TaggedKey } from "../keys.js";
import { guardedLog, type Log } from "../log.js";
import { hex, randomBytes } from "../platform/bytes.js";
import { abortable } from "../platform/timers.js";
import { TrafficReporter } from "../traffic/reporter.js";
import { type Answer, type Call, Caller } from "./caller.js";
import { errorOfFailure, HoldfastError } from "./errors.js";
import { FailingCall } from "./failing-call.js";
import { passGate, reachesGate } from "./gate.js";
import { Grant, lateGrant } from "./grant.js";
import { LocalEndpoints } from "./local-endpoints.js";
import type { ClientOptions } from "./options.js";
import type * as types from "./types.js";
import * as wire from "./wire.js";
import { type KeyCall, Withdrawals } from "./withdrawals.js";

const OLD_FILTER =
  'the filter "held" is gone: call listInProgress for the keys that are in_progress, or pass "outcome_unknown" for those that are held for an operator';
/** The store keeps no more of a correlation id. */
const MAX_ID_LENGTH = 128;
const NONCE_BYTES = 16;
const WATCH_WAIT_MS = 30_000;
const WORKER_BYTES = 8;

let worker: string | undefined;

/** The outcome of a reservation, with the epoch in which it was decided. */
export type Outcome = ({ outcome: "granted"; grant: Grant } | types.Replay | types.Denial) & {
  epoch: types.HomeEpoch | undefined;
};

/** The outcome of a claim. */
export type ClaimOutcome =
  | { outcome: "claimed"; grant: Grant; endpoint: string /** In hex. */; fingerprint: string }
  | { outcome: "not_claimable"; state: types.KeyState }
  | types.Limited;

/** The result of {@link StoreClient.begin}. The key belongs to the operation, whatever happened. */
export type Begun = { key: string } & (Outcome | { outcome: "failed"; error: HoldfastError });

type WithoutKey<T> = T extends unknown ? Omit<T, "key"> : never;

/** The calls of the store. Each of them rejects with a {@link HoldfastError} if it has no outcome. */
export class StoreClient {
  /** The tenant of jobs and middleware that name none. */
  readonly defaultTenant: string;
  /** @internal */
  readonly log: Log;
  readonly #caller: Caller;
  readonly #withdrawals: Withdrawals;
  readonly #localEndpoints = new LocalEndpoints();
  readonly #clientVersion: string | undefined;
  /** Releases of grants that never reached the application. */
  readonly #background = new Set<Promise<unknown>>();
  readonly #reporters = new Map<number, TrafficReporter>();

  /** Contacts no node yet, so a program may start before its store. Throws if an option or a file is invalid. */
  constructor(options: ClientOptions) {
    this.#caller = new Caller(options);
    this.defaultTenant = options.defaultTenant ?? "default";
    this.#withdrawals = new Withdrawals(this.#caller);
    this.#clientVersion = options.clientVersion;
    this.log = guardedLog(options.log);
  }

  /** Waits for the first node that responds, and rejects if none does. Calls work without it. */
  async connect(): Promise<this> {
    const failure = await this.#caller.connect();
    if (failure) throw errorOfFailure(failure);
    return this;
  }

  /** Reserves a key: the outcome says whether the request may be executed. A retry with the same key is safe. */
  async reserve(reserve: types.Reserve): Promise<Outcome> {
    const { failsOpen } = reserve;
    const members = this.#membersOf(reserve);
    if (!failsOpen) return (await this.#reserve(reserve, members)).outcome;
    const failing = new FailingCall(this.#caller);
    try {
      return (await this.#reserve(reserve, members, failing).finally(() => failing.end())).outcome;
    } catch (error) {
      if (!reachesGate(error)) throw error;
      const failed = { body: members, error, since: failing.since };
      const { message, header } = await passGate(this.#caller, failed);
      return { ...wire.replayOrDenial(message), epoch: wire.parseEpoch(header("holdfast-epoch")) };
    }
  }

  /**
   * Mints a tagged key for a new operation and reserves it. If it is in doubt although every send was refused, it was
   * never granted, and a key of the home's new epoch replaces it. Only for keys that no other caller knows.
   */
  async begin(home: string, reserve: WithoutKey<types.Reserve>): Promise<Begun> {
    let tag = parseKey(this.mintKey(reserve.tenant, home)) as TaggedKey;
    for (;;) {
      const key = formatTag(tag);
      try {
        const { outcome, isFirstEffect } = await this.#reserve({ ...reserve, key });
        const mintEpoch = outcome.epoch?.epoch ?? 0n;
        if (outcome.outcome !== "in_doubt" || !isFirstEffect || mintEpoch <= tag.mintEpoch) return { key, ...outcome };
        tag = { ...tag, mintEpoch };
      } catch (error) {
        if (!(error instanceof HoldfastError)) throw error;
        return { key, outcome: "failed", error };
      }
    }
  }

  /** Mints a tagged key with the newest epoch that this client has seen, so that it counts as new after a failover. */
  mintKey(tenant: string, home: string): string {
    const { view } = this.#caller;
    const tag = mintTag(home, Date.now(), randomBytes(10));
    return formatTag({ ...tag, mintEpoch: view.epoch(home, view.partition(tenant, formatTag(tag))) });
  }

  /** Claims a key that has lapsed or whose outcome is unknown, with its checkpoint. Needs the role `worker`. */
  async claim({ tenant, key, worker, leaseMs, includeReleased, signal }: types.Claim): Promise<ClaimOutcome> {
    const body = { tenant, key, worker, nonce: nonce(), lease_ms: leaseMs, include_released: includeReleased };
    const call = { route: { tenant, key }, request: () => ({ path: "/v1/claim", body }) };
    const { answer, grant } = await this.#callForGrant(call, "claimed", signal);
    const { outcome, state, endpoint, fingerprint } = answer.message;
    if (grant) return { outcome: "claimed", grant, endpoint: wire.text(endpoint), fingerprint: wire.text(fingerprint) };
    return outcome === "not_claimable" ? { outcome, state: wire.state(state) } : wire.limited(answer.message);
  }

  /**
   * Releases a claim, and records that no attempt up to it was executed or will be: the next retry runs. `release`
   * alone leaves a held key held. Needs the role `operator`. False if the key has a later grant or is resolved already,
   * perhaps by a send of this call whose response was lost.
   */
  async resolveNotExecuted(claim: Grant, actor: string, reason: string): Promise<boolean> {
    await claim.release();
    const route = { tenant: claim.tenant, key: claim.key };
    const fencing = { epoch: Number(claim.fencing.epoch), sequence: Number(claim.fencing.sequence) };
    const body = { ...route, fencing, verdict: "not_executed", actor, reason };
    const { message } = await this.#caller.call({ route, request: () => ({ path: "/v1/resolve", body }) });
    return message.outcome === "resolved";
  }

  /** Returns the record of a key, or `undefined` if there is none. */
  async lookup(tenant: string, key: string): Promise<types.KeyRecord | undefined> {
    const path = `/v1/keys/${encodeURIComponent(tenant)}/${encodeURIComponent(key)}`;
    try {
      const call = { route: { tenant, key }, request: () => ({ path }), mayMove: true };
      return wire.record((await this.#caller.call(call)).message);
    } catch (error) {
      if (error instanceof HoldfastError && error.code === "key-unknown") return undefined;
      throw error;
    }
  }

  /** Lists the keys of a tenant, without their responses. Pages are fetched as the iteration needs them. */
  list(tenant: string, options: types.ListOptions = {}): AsyncGenerator<types.KeySummary, void> {
    if ((options.state as string) === "held") throw new TypeError(OLD_FILTER);
    return this.#list(tenant, options.state, options);
  }

  /** Lists the keys whose attempt is running, like {@link StoreClient.list}. */
  listInProgress(
    tenant: string,
    options: Omit<types.ListOptions, "state"> = {},
  ): AsyncGenerator<types.KeySummary, void> {
    return this.#list(tenant, "in_progress", options);
  }

  #list(tenant: string, state: string | undefined, { endpoint, pageSize: limit, signal }: types.ListOptions) {
    const path = `/v1/keys/${encodeURIComponent(tenant)}`;
    return this.#pages(path, { state, endpoint, limit }, ({ keys }) => wire.list(keys, wire.summary), signal);
  }

  /**
   * Follows what becomes of a tenant's keys, until the signal aborts or the loop is left. Without `after`, the first
   * batch comes at once and has no events. The error `position-gone` means: begin a new watch, then list the keys.
   */
  async *watch(tenant: string, options: types.WatchOptions = {}): AsyncGenerator<types.WatchBatch, never> {
    const { waitMs = WATCH_WAIT_MS, signal } = options;
    for (let { after } = options; ;) {
      const request = (wait_ms: number) => ({ path: wire.withQuery("/v1/watch", { tenant, after, wait_ms }) });
      const wait = after === undefined ? 0 : waitMs;
      const { message } = await this.#caller.call({ request, waitMs: wait, isRegional: true, signal });
      after = wire.text(message.position);
      yield { events: wire.list(message.events, wire.summary), position: after };
    }
  }

  /** Returns the resolved policy of an endpoint: `known` itself, if that is still current. */
  async contract(tenant: string, endpoint: string, known?: types.Contract): Promise<types.Contract> {
    const { status, message, header } = await this.#caller.call({
      request: () => ({ path: wire.withQuery("/v1/contract", { tenant, endpoint }) }),
      headers: known?.etag ? { "if-none-match": known.etag } : {},
      mayMove: true,
    });
    const contract = status === 304 && known ? known : wire.contract(message, header("etag"));
    const choosesHold = contract.onLapse === "hold" && !contract.holdByDefault;
    this.#localEndpoints.record(tenant, endpoint, contract.consistency === "local" && !choosesHold);
    return contract;
  }

  /** Lists the open conflicts, of one tenant or of all. This and the next two need the role `worker`. */
  conflicts(tenant?: string): AsyncGenerator<types.Conflict, void> {
    return this.#pages("/v1/conflicts", { tenant }, ({ conflicts }) => wire.list(conflicts, wire.conflict));
  }

  /** Takes a conflict, also from the worker `insteadOf`. Rejects with `change-refused` if another one has it. */
  async takeConflict(id: string, worker: string, options: { insteadOf?: string | undefined } = {}): Promise<void> {
    const body = { id, worker, instead_of: options.insteadOf };
    await this.#caller.call({ request: () => ({ path: "/v1/conflicts/take", body }) });
  }

  /** Closes a conflict, as compensated or as one that needs no compensation. */
  async closeConflict(id: string, worker: string, verdict: { compensated: boolean; reason: string }): Promise<void> {
    const body = { id, worker, compensated: verdict.compensated, reason: verdict.reason };
    await this.#caller.call({ request: () => ({ path: "/v1/conflicts/close", body }) });
  }

  /** Replaces the access token for all later calls. Throws a `TypeError` if the text is not a token. */
  replaceToken(token: string): void {
    this.#caller.token.replace(token);
  }

  /** @internal Reports a delivery that has not completed its key. Returns whether the store has taken its event over. */
  async keep(reserve: types.Reserve, delivery: types.DescribedRequest, limitMs: number): Promise<boolean> {
    const route = { tenant: reserve.tenant, key: reserve.key };
    const body = { reserve: this.#membersOf(reserve), delivery: wire.requestMessage(delivery) };
    const call = { route, request: () => ({ path: "/v1/keep", body }), isSingle: true, backgroundLimitMs: limitMs };
    return (await this.#caller.call(call)).message.acknowledge === true;
  }

  /** @internal The reporter that all middleware of this client with this period shares. */
  trafficReporter(periodMs: number): TrafficReporter {
    const reporter = this.#reporters.get(periodMs) ?? new TrafficReporter(this.#caller, this.log, periodMs);
    this.#reporters.set(periodMs, reporter);
    return reporter;
  }

  /**
   * Waits for releases in the background and for the last traffic report, and closes the connections. Later calls fail
   * with `client-closed`.
   */
  async close(): Promise<void> {
    while (this.#background.size > 0) await Promise.all(this.#background);
    await Promise.all([...this.#reporters.values()].map((reporter) => reporter.stop()));
    this.#caller.close();
  }

  /** @internal Whether every node has failed, and none has responded since. */
  get isInOutage(): boolean {
    return !this.#caller.view.hasUntried(new Set());
  }

  /** What all sends of a Reserve have in common. */
  #membersOf(reserve: types.Reserve) {
    const { tenant, key, endpoint, digest, request: described, leaseMs, clientVersion } = reserve;
    return {
      tenant,
      key,
      endpoint,
      fingerprint: digest && hex(digest),
      request: described && wire.requestMessage(described),
      sender: reserve.sender && wire.senderMessage(reserve.sender),
      shared: reserve.shared || undefined,
      repeatable: reserve.repeatable || undefined,
      correlation_id: reserve.correlationId?.slice(0, MAX_ID_LENGTH) || undefined,
      kind: reserve.kind,
      // Strangers can make an unverified webhook fail, and must not pause it.
      worker: reserve.kind === "job" || reserve.kind === "signed_webhook" ? workerName() : undefined,
      nonce: nonce(),
      lease_ms: leaseMs,
      client_version: clientVersion || this.#clientVersion,
    };
  }

  async #reserve(
    reserve: types.Reserve,
    members = this.#membersOf(reserve),
    failing?: FailingCall,
  ): Promise<{ outcome: Outcome; isFirstEffect: boolean }> {
    const { tenant, key, endpoint, waitMs = 0, isNewRequest, signal } = reserve;
    const request: Call["request"] = (wait_ms, seen) => ({ path: "/v1/reserve", body: { ...members, wait_ms, seen } });
    const isLocal = this.#localEndpoints.has(tenant, endpoint ?? "");
    const call = {
      route: { tenant, key },
      request,
      waitMs,
      isReserve: true,
      isLocal,
      isNewRequest,
      mayMove: true,
      failing,
    };
    const { answer, grant } = await this.#callForGrant(call, "granted", signal, () => {
      if (reserve.failsClosed) this.#withdrawals.add(call);
    });
    if (grant) this.#localEndpoints.recordGrant(tenant, endpoint ?? "", grant);
    const outcome = grant ? ({ outcome: "granted", grant } as const) : wire.replayOrDenial(answer.message);
    return { outcome: { ...outcome, epoch: answer.epoch }, isFirstEffect: answer.isFirstEffect };
  }

  /**
   * A grant that comes too late, or after the abort, never reaches the application, so it is safe to release it.
   * `onLostSend` is called if the call ends without a grant, although one of its sends may have got one.
   */
  async #callForGrant(call: KeyCall, granted: string, signal: AbortSignal | undefined, onLostSend?: () => void) {
    signal?.throwIfAborted();
    const calling = this.#caller.call(call).then((answer: Answer) => {
      // A lost send that arrives after the release is granted anew.
      const onRelease = call.isReserve && !answer.isFirstEffect ? () => this.#withdrawals.add(call) : undefined;
      const grant =
        answer.message.outcome === granted
          ? new Grant(this.#caller, call.route, answer, onRelease, this.log)
          : undefined;
      // An outcome such as in_doubt says nothing about an earlier send that was lost.
      if (!grant && !answer.isFirstEffect && answer.message.outcome !== "replay") onLostSend?.();
      return { answer, grant };
    });
    const onFailure = (error: unknown) => {
      if (error instanceof HoldfastError && !error.definite) onLostSend?.();
    };
    try {
      const result = await abortable(calling, signal);
      if (result.grant?.remainingMs === 0) throw lateGrant();
      return result;
    } catch (error) {
      // If the release fails, the grant lapses.
      const releasing = calling.then(({ grant }) => grant?.release(), onFailure).catch(() => {});
      this.#background.add(releasing);
      void releasing.then(() => this.#background.delete(releasing));
      throw error;
    }
  }

  async *#pages<T>(
    path: string,
    parameters: Record<string, string | number | undefined>,
    read: (page: wire.Message) => T[],
    signal?: AbortSignal,
  ): AsyncGenerator<T, void> {
    let after: string | undefined;
    do {
      const request = () => ({ path: wire.withQuery(path, { ...parameters, after }) });
      const { message } = await this.#caller.call({ request, isRegional: true, signal });
      yield* read(message);
      after = wire.optional(message.next, wire.text);
    } while (after !== undefined);
  }
}

/** The name under which the store pauses this process. Some platforms give no random bytes while a module loads. */
function workerName(): string {
  worker ??= hex(randomBytes(WORKER_BYTES));
  return worker;
}

function nonce(): string {
  return hex(randomBytes(NONCE_BYTES));
}
