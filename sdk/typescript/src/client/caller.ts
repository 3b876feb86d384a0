// Sends one call, with resends, until it has a response or may not be sent again. Every send carries the same message
// and nonce, so the store counts them as one attempt. Calls, not timers, renew topology and token and start probes.
// docs/reference/clients.md has the rules.

import { now } from "../platform/clock.js";
import { keepingAlive, sleep, within } from "../platform/timers.js";
import { backoffMs, RetryBudget } from "../retry.js";
import { AccessToken } from "./access-token.js";
import { ClusterView, isTopology, type Member } from "./cluster-view.js";
import { errorOfFailure, gotNoConnection, isAccessDenied, type SendFailure, UNKNOWN_ANSWER } from "./errors.js";
import type { FailingCall } from "./failing-call.js";
import { Looks } from "./look.js";
import { type ClientOptions, type Settings, settingsOf } from "./options.js";
import { PROBE_TIMEOUT_MS, TOPOLOGY, Watch } from "./questions.js";
import { RecentCompletions } from "./recent-completions.js";
import { Sender } from "./sender.js";
import type { Received } from "./transport.js";
import type { HomeEpoch } from "./types.js";
import { parseEpoch } from "./wire.js";

/** How often the topology is fetched, and how soon again when responses show that it has changed. */
const TOPOLOGY_PERIOD_MS = 30_000;
const TOPOLOGY_PAUSE_MS = 500;
/** A quiet client would need a further connection each time. Responses still tell it of a leader that it does not know. */
const QUIET_TOPOLOGY_PERIOD_MS = 300_000;
/** How long `connect` waits for the probes of the discovered nodes, so that the first calls go to their leaders. */
const FIRST_PROBES_MS = 1000;

export interface Call {
  /** Builds one send from the wait that is left and the position seen. A send without a body is a GET. */
  request(waitMs: number, seen: number | undefined): { path: string; body?: object };
  /** The key that the call is routed by. */
  route?: { tenant: string; key: string };
  /** How long the store may hold the call back. */
  waitMs?: number;
  /** Its cursors and positions are those of one region, so it never goes to another. */
  isRegional?: boolean;
  isReserve?: boolean;
  /** It reserves a key of an endpoint that is known to be `local`. */
  isLocal?: boolean;
  /** It gets its place before new calls. */
  isOfGrant?: boolean;
  isPeek?: boolean;
  /** It goes into no session, because those of older nodes lack its method. */
  isSingle?: boolean;
  isLook?: boolean;
  /** For the Reserve of a request that fails open. */
  failing?: FailingCall | undefined;
  /** Middleware makes it for a request that has not begun. Requests arrive however many wait, so it may be refused. */
  isNewRequest?: boolean | undefined;
  /**
   * A late send may be given up for another node. It may still arrive after later calls, so this is not for a call
   * whose copy would replace a newer checkpoint or lease, or claim the key again.
   */
  mayMove?: boolean;
  isQuestion?: boolean;
  /** The shorter deadline of a call that no request waits for. Its failures do not turn other calls from a node. */
  backgroundLimitMs?: number;
  headers?: Record<string, string>;
  signal?: AbortSignal | undefined;
}

export interface Answer extends Received {
  /** Every send before it is known to have changed nothing. */
  isFirstEffect: boolean;
  epoch: HomeEpoch | undefined;
}

export class Caller {
  readonly settings: Settings;
  readonly view: ClusterView;
  readonly token: AccessToken;
  readonly budget: RetryBudget;
  readonly recent: RecentCompletions = new RecentCompletions(this);
  readonly looks: Looks = new Looks(this);
  /** The reserves in flight whose requests fail open. */
  callsThatFailOpen = 0;
  /** For reserves that were refused as `overloaded`. They would leave no resend to completions and failovers. */
  readonly #overloadBudget: RetryBudget;
  readonly #sender: Sender;
  #refreshing: Promise<SendFailure | undefined> | undefined;
  #refreshedAt = Number.NEGATIVE_INFINITY;
  #isStale = true;
  #discovering: Promise<unknown> = Promise.resolve();

  constructor(options: ClientOptions) {
    this.settings = settingsOf(options);
    this.view = new ClusterView(this.settings);
    this.token = new AccessToken(options.token, options.tokenFile);
    this.budget = new RetryBudget(this.settings.retryBudget, now());
    this.#overloadBudget = new RetryBudget(this.settings.retryBudget, now());
    this.#sender = new Sender(options, this.settings, this.view, this.token);
  }

  /** The time limit of a send without a wait. */
  get sendLimitMs(): number {
    return Math.min(this.settings.attemptTimeoutMs, this.settings.deadlineMs);
  }

  /** @throws {HoldfastError} Or the reason of the call's signal. */
  async call(call: Call): Promise<Answer> {
    const { route, signal } = call;
    const waitUntil = now() + (call.waitMs ?? 0);
    const deadlineMs = Math.min(this.settings.deadlineMs, call.backgroundLimitMs ?? Number.POSITIVE_INFINITY);
    const deadline = waitUntil + deadlineMs;
    this.view.recordCall(now());
    const upkeepLimitMs = Math.min(this.settings.attemptTimeoutMs, deadlineMs / 4);
    if (this.token.isDue) await within(upkeepLimitMs, this.token.reload());
    this.#startUpkeep();
    if (this.#refreshing && this.view.lacksPartitions) await keepingAlive(within(upkeepLimitMs, this.#refreshing));
    const partition = route && this.view.partition(route.tenant, route.key);
    const tried = new Set<Member>();
    let [resends, isFirstEffect, hasChangedToken, hasLeftSession] = [0, true, false, false];
    let wasSound: boolean | undefined;
    let denied: SendFailure | undefined;
    let overload: SendFailure | undefined;
    let nextNode: Member | undefined;
    let mayWait = !call.isReserve;
    let isRegional = call.isRegional ?? false;
    this.budget.recordSend();
    this.#overloadBudget.recordSend();
    for (;;) {
      signal?.throwIfAborted();
      const sentAt = now();
      const node: Member = nextNode ?? this.view.pick(partition, tried, Math.random(), isRegional, call.isLocal);
      wasSound ??= !node.isFailing;
      const waitMs = mayWait ? Math.max(0, Math.ceil(waitUntil - sentAt)) : 0;
      const limitMs = Math.min(deadline - sentAt, this.settings.attemptTimeoutMs + waitMs);
      const authorization = this.token.header;
      const seen = node.far ? undefined : this.view.position(partition);
      // A send that waits for another attempt is late on purpose.
      const watch: Watch | undefined =
        waitMs > 0 || overload ? undefined : this.#watch(call, node, { partition, tried, resends, sentAt });
      call.failing?.beginSend(resends, waitMs, deadline);
      let result: Received | SendFailure;
      try {
        result = await this.#sender.send(call, { node, waitMs, seen, limitMs, deadline, signal: watch ?? signal });
      } finally {
        watch?.stop();
      }
      if ("status" in result) {
        if (watch) this.view.watcher.recordLatency(now() - sentAt);
        const answer = Object.assign(result, { isFirstEffect, epoch: this.#observe(result, node) });
        if (mayWait || result.message.outcome !== "in_progress" || now() >= waitUntil) return answer;
        // A node that waits looks like a silent one, so only one that has just responded may.
        [mayWait, nextNode] = [true, node];
        continue;
      }
      mayWait = !call.isReserve;
      signal?.throwIfAborted();
      isFirstEffect &&= result.definite;
      call.failing?.recordFailure(result);
      if (watch?.destination) {
        // The send is dropped, never released: a grant that it gets is the one that the next send returns.
        tried.add(node);
        resends++;
        nextNode = watch.destination;
        // Otherwise the next topology of a node whose disk hangs would draw the calls back to it.
        this.view.recordFailure(node);
        continue;
      }
      if (isAccessDenied(result)) denied = result;
      if (result.code === "unauthenticated" && !hasChangedToken) {
        await within(deadline - now(), this.token.reload());
        hasChangedToken = this.token.header !== authorization;
        if (hasChangedToken) continue;
        if (this.token.fileProblem) result.message += ` (the previous token was sent: ${this.token.fileProblem})`;
      }
      if (result.isOfSession && !hasLeftSession) {
        // The sessions of other nodes may have the same old token.
        [hasLeftSession, nextNode] = [true, node];
        continue;
      }
      tried.add(node);
      // Other nodes would forward the call to the same leader, and other regions have their own load.
      nextNode = undefined;
      if (result.code === "overloaded") {
        overload = result;
        nextNode = node;
        isRegional = true;
      }
      const progress = {
        partition,
        tried,
        resends: resends++,
        sentAt: result.sentAt ?? sentAt,
        deadline,
        call,
        isRegional,
        hasMetOverload: !!overload,
        wasSound,
      };
      const pauseMs = this.#pauseAfter(result, node, progress);
      // A node that is down must not turn refused credentials into an outage, after which a request may run.
      let failure = denied && result.unresponsive ? denied : result;
      // A resend that fails must not turn an overload into an outage either.
      if (overload && failure.retryAfterMs !== undefined && !isAccessDenied(failure)) failure = overload;
      if (pauseMs === undefined) throw errorOfFailure({ ...failure, definite: isFirstEffect });
      call.failing?.lookIfEnding(resends, deadline);
      if (pauseMs > 0) await sleep(pauseMs, signal);
    }
  }

  /** Requests the topology from each node in order, until one responds. Returns the failure if none does. */
  refresh(): Promise<SendFailure | undefined> {
    this.#refreshing ??= this.#fetchTopology().finally(() => {
      this.#refreshedAt = now();
      this.#refreshing = undefined;
    });
    return this.#refreshing;
  }

  /** Like {@link refresh}, and gives the discovered nodes a moment to respond. */
  async connect(): Promise<SendFailure | undefined> {
    const failure = await keepingAlive(this.refresh());
    await keepingAlive(within(FIRST_PROBES_MS, this.#discovering));
    return failure;
  }

  /** Sends a call of the client's upkeep to one node, and leaves the view as it is. */
  sendOnce(node: Member, call: Call, limitMs: number): Promise<Received | SendFailure> {
    const deadline = now() + limitMs;
    return this.#sender.send(call, { node, waitMs: 0, seen: undefined, limitMs, deadline, signal: call.signal });
  }

  close(): void {
    this.#sender.close();
  }

  #startUpkeep(): void {
    const periodMs = this.view.isQuiet ? QUIET_TOPOLOGY_PERIOD_MS : TOPOLOGY_PERIOD_MS;
    if (now() - this.#refreshedAt >= (this.#isStale ? TOPOLOGY_PAUSE_MS : periodMs)) this.refresh().catch(() => {});
    this.#startProbes();
  }

  /** Returns `undefined` if the send cannot move. A move is a resend, so the application's limits on resends apply. */
  #watch(
    call: Call,
    node: Member,
    progress: Pick<Progress, "partition" | "tried" | "resends" | "sentAt">,
  ): Watch | undefined {
    const { partition, tried, resends, sentAt } = progress;
    const mayResend = resends + 1 < this.settings.attempts && !this.budget.isOff;
    if (!call.mayMove || call.signal || node.far || !mayResend || !this.view.hasSeveralNodes) return undefined;
    // The key of a Reserve may be `local`. Two regions would both grant it, and report a conflict.
    const mayLeaveRegion = !call.isReserve;
    return new Watch(this, { node, tried, partition, leader: this.view.leader(partition), sentAt, mayLeaveRegion });
  }

  #startProbes(): Promise<void>[] {
    return this.view.beginProbes(now()).map((node) => this.#probe(node).catch(() => {}));
  }

  async #probe(node: Member): Promise<void> {
    const result = await this.sendOnce(node, TOPOLOGY, PROBE_TIMEOUT_MS);
    // A proxy at a configured address may refuse this path, and pass calls.
    const hasPassed =
      "status" in result ? isTopology(result.message) : node.configured && result.retryAfterMs === undefined;
    if (hasPassed) this.view.passProbe(node);
  }

  async #fetchTopology(): Promise<SendFailure | undefined> {
    let last: SendFailure | undefined;
    for (const node of this.view.members()) {
      const result = await this.sendOnce(node, TOPOLOGY, this.settings.attemptTimeoutMs);
      if ("status" in result && isTopology(result.message)) {
        this.view.trust(node);
        this.view.applyTopology(result.message, node);
        this.#isStale = false;
        this.#discovering = Promise.all(this.#startProbes());
        return undefined;
      }
      const failure: SendFailure = "status" in result ? UNKNOWN_ANSWER : result;
      if (failure.unresponsive) this.view.suspect(node, now());
      // A refusal says more than that another node is down.
      if (last?.code !== "unauthenticated" && last?.code !== "forbidden") last = failure;
    }
    return last;
  }

  #observe({ header }: Received, node: Member): HomeEpoch | undefined {
    this.view.trust(node);
    const epoch = parseEpoch(header("holdfast-epoch"));
    if (!epoch) return undefined;
    const position = Number(header("holdfast-position"));
    this.view.observe(epoch, Number.isSafeInteger(position) ? position : 0, node);
    // A node names the leader unless it leads itself.
    if (!node.far && !this.view.setLeader(epoch.partition, header("holdfast-leader") ?? node.origin))
      this.#isStale = true;
    return epoch;
  }

  /** Records a failure. Returns the pause before the resend, or `undefined` if there is none. */
  #pauseAfter(failure: SendFailure, node: Member, progress: Progress): number | undefined {
    const { partition, tried, resends, sentAt, deadline, call, isRegional, hasMetOverload, wasSound } = progress;
    const at = now();
    // A leader that another region names leads that region's group only.
    const leader = node.far ? undefined : failure.leader;
    const isOverloaded = failure.code === "overloaded";
    if (call.backgroundLimitMs === undefined) {
      if (failure.unresponsive) this.view.suspect(node, at);
      if (!isOverloaded && failure.retryAfterMs !== undefined) this.view.recordFailure(node);
    }
    const isLeaderUnknown = partition !== undefined && leader !== undefined && !this.view.setLeader(partition, leader);
    if (failure.unresponsive || isLeaderUnknown) this.#isStale = true;
    if (failure.retryAfterMs === undefined || failure.isFinal || resends + 1 >= this.settings.attempts)
      return undefined;
    const isWrongNode = failure.unresponsive || (leader !== undefined && !isOverloaded);
    // The last node of a region fails new keys and becomes suspect, but it still replays. Only a prompt failure counts,
    // or in an outage every call would wait for each node in turn.
    const limitMs = this.sendLimitMs;
    const isRefused = gotNoConnection(failure) && at - sentAt < limitMs / 3;
    const hasOtherNode = isWrongNode && this.view.hasUntried(tried, isRegional, isRefused);
    const pauseMs = hasOtherNode ? 0 : failure.retryAfterMs + backoffMs(this.settings.backoff, resends, Math.random());
    const budget = isOverloaded && call.isReserve ? this.#overloadBudget : this.budget;
    // The calls in flight on a connection fail together, and may be more than the budget holds. Their resends multiply
    // no load if they go to another node, or if the node was sound: calls that begin during an outage need the budget.
    const isBroken = isRefused || failure.code === "connection-lost";
    const isSilent = failure.isConnectionSilent || (failure.unresponsive && this.view.wasSilent(node, sentAt, at));
    // If no node is heard at all, each further time limit would only delay a request that is going to run unprotected.
    const isInVain = !isBroken && call.failing && !this.view.members().some(({ heardAt }) => heardAt > sentAt);
    const isFree =
      (isBroken || isSilent) && (hasOtherNode || (wasSound && !isInVain)) && !hasMetOverload && !budget.isOff;
    // With less than half a time limit, the grant of a node that is behind would arrive after its caller has left.
    const neededMs = isOverloaded && call.isReserve ? limitMs / 2 : 0;
    return at + pauseMs + neededMs < deadline && (isFree || budget.tryResend(at)) ? pauseMs : undefined;
  }
}

interface Progress {
  call: Call;
  partition: number | undefined;
  tried: ReadonlySet<Member>;
  resends: number;
  /** When the send that has failed began. */
  sentAt: number;
  hasMetOverload: boolean;
  /** When the call began, its first node had not failed a call since its last answer. */
  wasSound: boolean;
  deadline: number;
  isRegional: boolean;
}
