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
/** The wait of the oldest call from which new requests are refused. Until then a burst is admitted whole. */
const MAX_QUEUE_MS = 250;
/** A queue with fewer calls may come from a short fault and not from load, and has the longer time. */
const MIN_QUEUE_CALLS = 16;
const MAX_SHORT_QUEUE_MS = 1000;
/** After a node has had no time for a handshake, the connections to it may double in this time. */
const DOUBLING_MS = 4000;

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
  #slowAt = Number.NEGATIVE_INFINITY;
  #ceiling = { connections: Number.POSITIVE_INFINITY, at: 0 };

  constructor(maxLimit: number) {
    this.#maxLimit = maxLimit;
  }

  /** Whether a new request is refused at once, because it would join a standing queue for a node that is behind. */
  refuses(nowMs: number): boolean {
    const oldest = this.#others[0];
    const allowedMs = this.#others.length < MIN_QUEUE_CALLS ? MAX_SHORT_QUEUE_MS : MAX_QUEUE_MS;
    if (!oldest || nowMs - oldest.since < allowedMs) return false;
    if (nowMs - (this.#lacksConnections(nowMs) ? this.#answeredAt : this.#slowAt) >= BEHIND_MS) return false;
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

  #recordAnswer({ isLight, limitMs }: Place, latencyMs: number, nowMs: number): void {
    this.#answeredAt = nowMs;
    if (latencyMs > limitMs / 2) this.busyAt = nowMs;
    this.#usualMs ??= latencyMs;
    if (isLight && this.#inFlight.size <= MIN_LIMIT) this.#usualMs += (latencyMs - this.#usualMs) / 8;
    const slowMs = Math.min(Math.max(SLOW_FACTOR * this.#usualMs, MIN_SLOW_MS), Math.max(MAX_SLOW_MS, limitMs / 3));
    if (latencyMs > slowMs) {
      this.#slowAt = nowMs;
      this.#limit = Math.max(Math.min(this.#limit, this.#inFlight.size) - 0.5, MIN_LIMIT);
    } else if (this.#limit < Math.max(2 * this.#inFlight.size, FIRST_LIMIT)) this.#limit++;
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
      this.#inFlight.add(place);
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
