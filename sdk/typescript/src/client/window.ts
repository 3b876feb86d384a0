// Limits the calls that are in flight on one node. docs/internals/client-rules.md has the rule. Time is passed in.
//
// Each call in flight needs a connection, and each timeout closes one. Without a limit, a slow node gets a handshake for
// every call, which keeps it slow after the load has fallen. A fixed limit would throttle a node that is only distant.

const FIRST_LIMIT = 16;
const MIN_LIMIT = 4;
/** An answer is slow after this many times the latency under light load, within the two bounds. */
const SLOW_FACTOR = 3;
const MIN_SLOW_MS = 250;
const MAX_SLOW_MS = 1000;
/** A node is behind for this long after a slow answer. One that has stopped answering is an outage, and may fail open. */
const BEHIND_MS = 1000;
/** A node that is behind for this long is overloaded. A burst, a pause or a new distance is over sooner. */
const OVERLOAD_MS = 3000;
/** Refusals begin when a call has waited for this part of its time limit. A shorter queue is still served in time. */
const FULL_QUEUE = 2 / 3;
/** They then keep the queue short for this long. Without an end, callers that retry at once would be refused for ever. */
const REFUSING_MS = 5000;
/** The wait of the oldest call from which new requests are refused in that time. */
const MAX_QUEUE_MS = 250;
/**
 * After a slow answer the window grows by this factor in a round trip. Each new place costs a handshake, so a window
 * that doubled would take the latency from slow to the time limit, and the timeouts would close its connections.
 */
const CAUTIOUS_GROWTH = 1.25;
/** After a node has had no time for a handshake, the connections to it may double in this time. */
const DOUBLING_MS = 4000;
/** The round trips of TCP and TLS before a call, and how long an idle connection is kept. */
const HANDSHAKE_TRIPS = 3;
const IDLE_MS = 30_000;

/** The place of one send, first in the queue and then in flight. */
export interface Place {
  /** Such a call goes first, or the lease of a request that has run would expire behind new ones. */
  readonly isOfGrant: boolean;
  readonly limitMs: number;
  /** From when its time limit counts. */
  since: number;
  /** When it left the queue. */
  startedAt?: number;
  /** Few sends were in flight at its start. If that also holds at its end, its latency shows the node's distance. */
  isLight?: boolean;
  /** The size of the window at its start. */
  window?: number;
  /** More sends are in flight than there have been of late, so it needs a new connection. */
  connects?: boolean;
  onStart?: () => void;
}

export class Window {
  /** When a call was last refused for the node's load, or was answered after half of its time limit. */
  busyAt: number = Number.NEGATIVE_INFINITY;
  readonly #maxLimit: number;
  readonly #inFlight = new Set<Place>();
  readonly #ofGrants: Place[] = [];
  readonly #others: Place[] = [];
  #limit = FIRST_LIMIT;
  #usualMs: number | undefined;
  #answeredAt = Number.NEGATIVE_INFINITY;
  /** The longest time without any answer, which counts as a new distance until an answer contradicts that. */
  #gapMs = 0;
  /** The first and the last of the answers that show the node to be behind. */
  #behindSince = 0;
  #behindAt = Number.NEGATIVE_INFINITY;
  #fullAt = Number.NEGATIVE_INFINITY;
  #peak = { sends: 0, at: 0 };
  #ceiling = { connections: Number.POSITIVE_INFINITY, at: 0 };

  constructor(maxLimit: number) {
    this.#maxLimit = maxLimit;
  }

  /** Whether a new request is refused at once, because it would join a standing queue for a node that is behind. */
  refuses(nowMs: number): boolean {
    const oldest = this.#others[0];
    if (!oldest || nowMs - this.#behindAt >= BEHIND_MS) return false;
    const waitedMs = nowMs - oldest.since;
    if (this.#behindAt - this.#behindSince >= OVERLOAD_MS && waitedMs >= FULL_QUEUE * oldest.limitMs) {
      this.#fullAt = nowMs;
    }
    if (nowMs - this.#fullAt >= REFUSING_MS || waitedMs < MAX_QUEUE_MS) return false;
    this.busyAt = nowMs;
    return true;
  }

  /**
   * Records that a send in flight got no connection from a node that answers on others. Their answers may be prompt,
   * so the window would keep growing, and each further call would wait for a handshake in vain.
   */
  recordNoConnection(nowMs: number): void {
    this.#ceiling = { connections: Math.max(this.#inFlight.size - 1, 1), at: nowMs };
  }

  /** Starts a send, or queues it. Either way it has to {@link leave}. */
  enter(place: Place, nowMs: number): void {
    // A platform may drop a send with its invocation, and its place would be taken for ever.
    for (const oldest of this.#inFlight) {
      if (nowMs < oldest.since + 2 * oldest.limitMs) break;
      this.#inFlight.delete(oldest);
    }
    this.#queueOf(place).push(place);
    this.#startNext("newest", nowMs);
  }

  /** Ends a send. `isAnswered` if the node has decided the call, or has refused it for its load. */
  leave(place: Place, isAnswered: boolean, nowMs: number): void {
    if (place.startedAt === undefined) {
      const queue = this.#queueOf(place);
      queue.splice(queue.indexOf(place), 1);
      return;
    }
    if (isAnswered) this.#recordAnswer(place, nowMs - place.startedAt, nowMs);
    else this.#limit = Math.max(this.#limit - 0.5, MIN_LIMIT);
    this.#inFlight.delete(place);
    // After a timeout the oldest call has no time left either. It would only open a connection and close it.
    this.#startNext(isAnswered ? "oldest" : "newest", nowMs);
  }

  #recordAnswer({ isLight, limitMs, connects }: Place, latencyMs: number, nowMs: number): void {
    const maxSlowMs = Math.max(MAX_SLOW_MS, limitMs / 3);
    // A node that works off a queue keeps answering, so a gap is no sign of load. Without this, the window of a node
    // that has become distant would shrink to its minimum before it grows, and calls would time out in the queue.
    const gapMs = Math.min(latencyMs, nowMs - this.#answeredAt);
    // The handshakes of a busy node cause gaps too, but those are only a part of the latency.
    const isDistance = gapMs > Math.max(MIN_SLOW_MS / 2, 0.75 * latencyMs) && gapMs <= maxSlowMs;
    if (isDistance && nowMs - this.#behindAt >= OVERLOAD_MS) this.#gapMs = Math.max(this.#gapMs, gapMs);
    if (latencyMs < this.#gapMs / 2) this.#gapMs = 0;
    this.#answeredAt = nowMs;
    if (latencyMs > limitMs / 2) this.busyAt = nowMs;
    this.#usualMs ??= latencyMs;
    if (isLight && this.#inFlight.size <= MIN_LIMIT) this.#usualMs += (latencyMs - this.#usualMs) / 8;
    // Otherwise each handshake with a distant node would be a slow answer, and shrink the window that has just grown.
    const distanceMs = Math.max(this.#usualMs, this.#gapMs);
    const isDistant = distanceMs > MIN_SLOW_MS && distanceMs <= maxSlowMs;
    const callMs = connects && isDistant ? latencyMs - HANDSHAKE_TRIPS * distanceMs : latencyMs;
    const isSlow = callMs > Math.min(Math.max(SLOW_FACTOR * this.#usualMs, 2 * this.#gapMs, MIN_SLOW_MS), maxSlowMs);
    if (isSlow || this.#lacksConnections(nowMs)) this.#recordBehind(nowMs);
    if (isSlow) this.#limit = Math.max(Math.min(this.#limit, this.#inFlight.size) - 0.5, MIN_LIMIT);
    else if (this.#limit < Math.max(2 * this.#inFlight.size, FIRST_LIMIT) && !this.#hasGrown(nowMs)) this.#limit++;
  }

  /**
   * Whether the window of a node that was behind has grown by all that it may during the oldest send.
   * Quick answers on open connections would widen the window without end, while the new ones get no handshake.
   */
  #hasGrown(nowMs: number): boolean {
    if (nowMs - this.#behindAt >= OVERLOAD_MS) return false;
    const [oldest] = this.#inFlight;
    return oldest?.window !== undefined && this.#limit >= CAUTIOUS_GROWTH * oldest.window;
  }

  #recordBehind(nowMs: number): void {
    if (nowMs - this.#behindAt >= OVERLOAD_MS) this.#behindSince = nowMs;
    this.#behindAt = nowMs;
    // The gap may have come from load after all, and would keep the window too wide.
    this.#gapMs = 0;
  }

  #startNext(end: "oldest" | "newest", nowMs: number): void {
    while (this.#inFlight.size < Math.min(this.#limit, this.#maxLimit) && !this.#lacksConnections(nowMs)) {
      const queue = this.#ofGrants.length > 0 ? this.#ofGrants : this.#others;
      const place = end === "oldest" ? queue.shift() : queue.pop();
      if (!place) return;
      // A wait for a node that answers does not count: the send would time out, and leave a grant that never runs.
      place.since = Math.max(place.since, this.#answeredAt);
      place.startedAt = nowMs;
      place.isLight = this.#inFlight.size < MIN_LIMIT;
      place.window = this.#limit;
      this.#inFlight.add(place);
      place.connects = this.#inFlight.size > this.#peak.sends || nowMs - this.#peak.at > IDLE_MS;
      if (place.connects) this.#peak = { sends: this.#inFlight.size, at: nowMs };
      place.onStart?.();
    }
  }

  #lacksConnections(nowMs: number): boolean {
    const { connections, at } = this.#ceiling;
    return this.#inFlight.size + 1 > connections * 2 ** (Math.max(nowMs - at, 0) / DOUBLING_MS);
  }

  #queueOf({ isOfGrant }: Place): Place[] {
    return isOfGrant ? this.#ofGrants : this.#others;
  }
}
