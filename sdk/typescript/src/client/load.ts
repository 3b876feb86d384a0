// Tells the load of a node from an outage, by what the node has said. docs/internals/client-rules.md has the rules.
// Time is passed in.

/** A longer queue before a node that is behind would run requests after their callers have left. */
export const SHORT_WAIT_MS = 500;

/** A call that waits for a place. */
export interface Wait {
  readonly since: number;
  /** That of a send, or of the whole call if it is shorter. */
  readonly limitMs: number;
  readonly deadline: number;
  /** After this, the grant of a Reserve would arrive when its caller has left. For other calls it is the deadline. */
  readonly latestStart: number;
  readonly isNewRequest: boolean;
  /** A long wait is due to the client's limit of connections, so it ends a new request only if the node is behind. */
  readonly isPatient?: boolean;
  /** When the event loop last ran again after it was blocked. Until then the client could not hear the node. */
  resumedAt: number;
}

export class Load {
  /** The node allows its session fewer new calls than usual. */
  isLimited = false;
  /** When the last opening of a session ended; infinite during one. */
  openedAt: number = Number.NEGATIVE_INFINITY;
  #refusedAt = Number.NEGATIVE_INFINITY;
  #answeredAt = Number.NEGATIVE_INFINITY;
  /** When the send began that got the last answer. */
  #answeredSendAt = Number.NEGATIVE_INFINITY;

  /** Records an outcome, `key-unknown` or `overloaded`, also if its caller has left. */
  recordAnswer(sentAt: number, isOverloaded: boolean, nowMs: number): void {
    this.#answeredAt = nowMs;
    this.#answeredSendAt = sentAt;
    if (isOverloaded) this.#refusedAt = nowMs;
  }

  /** From when a waiting call has heard nothing of the node. One time limit later that is an outage. */
  silentSince({ since, resumedAt }: Wait): number {
    return Math.max(since, resumedAt, this.#answeredAt);
  }

  /** Why a call may not be sent even if it gets a place now. `refused` allows no resend. */
  overloadOf(wait: Wait, nowMs: number): "late" | "refused" | undefined {
    const { since, limitMs, deadline, latestStart, isNewRequest, isPatient } = wait;
    if (this.#answeredAt <= since) return undefined;
    const usualWaitMs = isPatient ? Number.POSITIVE_INFINITY : limitMs;
    const maxWaitMs = this.#isBehind(since) ? Math.min(SHORT_WAIT_MS, limitMs) : usualWaitMs;
    if (isNewRequest && nowMs >= since + maxWaitMs) return "refused";
    // The wait for a session is no sign of load: it takes two round trips at a healthy node, which may be far away.
    return nowMs >= (this.#answeredAt > this.openedAt ? latestStart : deadline) ? "late" : undefined;
  }

  /**
   * Whether a failed send has spent its time behind other calls. As an outage it would move to another node or
   * region, and spread the load. A node whose disk hangs answers only later sends, and that is an outage.
   */
  explains(send: { since: number; sentAt: number; limitMs: number; gotNoConnection: boolean }, nowMs: number): boolean {
    const { since, sentAt, limitMs, gotNoConnection } = send;
    if (nowMs - sentAt < limitMs / 3 || this.#answeredAt <= (sentAt + nowMs) / 2) return false;
    return this.#isBehind(since) || this.#answeredSendAt < sentAt || gotNoConnection;
  }

  #isBehind(since: number): boolean {
    return this.isLimited || this.#refusedAt >= since;
  }
}
