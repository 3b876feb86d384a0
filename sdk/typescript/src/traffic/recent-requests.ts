// The digests of the latest requests without a key, to notice one that is repeated. Time is passed in.

const MAX_DIGESTS = 4096;
const WINDOW_MS = 60_000;

export class RecentRequests {
  /** When each was last seen, the oldest first. */
  readonly #seenAt = new Map<string, number>();

  /** Records a request. Returns whether an equal one was seen within the last minute. */
  add(digest: string, nowMs: number): boolean {
    const seenAt = this.#seenAt.get(digest) ?? Number.NEGATIVE_INFINITY;
    this.#seenAt.delete(digest);
    this.#seenAt.set(digest, nowMs);
    if (this.#seenAt.size > MAX_DIGESTS) this.#seenAt.delete(this.#seenAt.keys().next().value as string);
    return nowMs - seenAt < WINDOW_MS;
  }
}
