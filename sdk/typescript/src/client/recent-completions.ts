// Keeps the last completions, and sends them again after a failover. A region confirms a completion before it has
// replicated it, so without this the keys of its last moment are in doubt until it returns.

import { now } from "../platform/clock.js";
import type { Caller } from "./caller.js";
import type { Member } from "./cluster-view.js";
import { isAccessDenied } from "./errors.js";
import { rounds } from "./rounds.js";
import type { HomeEpoch } from "./types.js";
import * as wire from "./wire.js";

const MAX_COMPLETIONS = 32_768;
const MAX_BYTES = 32 * 1024 * 1024;
const MAX_AGE_MS = 60_000;
/** How much of the end of an epoch is repeated. By default a region whose replication lags so far stops granting. */
const REPEATED_SPAN_MS = 10_000;
const EPOCHS_TIMEOUT_MS = 2000;
/** Completions that are sent at a time. Each takes a connection. */
const BATCH = 32;

/** By `HOME/PARTITION`. */
type Epochs = Map<string, number>;

interface Kept {
  path: string;
  body: string;
  place: string;
  epoch: bigint;
  confirmedAt: number;
  until: number;
  isSettled: boolean;
}

export class RecentCompletions {
  readonly #caller: Caller;
  /** Oldest first. */
  #queue: Kept[] = [];
  #bytes = 0;
  #turn = 0;
  readonly #wake = rounds(
    () => this.#queue.length > 0,
    () => this.#round(),
  );

  constructor(caller: Caller) {
    this.#caller = caller;
  }

  keep(path: string, message: wire.Message, { home, partition, epoch }: HomeEpoch, expiresAt: Date): void {
    if (this.#caller.settings.elsewhere.length === 0) return;
    // The key of an expired record may have been used again.
    const until = now() + Math.min(MAX_AGE_MS, expiresAt.getTime() - Date.now());
    const body = wire.toJson(message);
    this.#queue.push({ path, body, place: `${home}/${partition}`, epoch, confirmedAt: now(), until, isSettled: false });
    this.#bytes += body.length;
    while (this.#queue.length > MAX_COMPLETIONS || this.#bytes > MAX_BYTES) {
      // Removing from the front moves the whole array, so several go at once.
      for (const dropped of this.#queue.splice(0, 1 + (this.#queue.length >> 6))) this.#bytes -= dropped.body.length;
    }
    this.#wake();
  }

  async #round(): Promise<void> {
    const at = now();
    this.#queue = this.#queue.filter(({ isSettled, until }) => !isSettled && at < until);
    this.#bytes = this.#queue.reduce((sum, { body }) => sum + body.length, 0);
    const found = this.#queue.length > 0 && (await this.#currentEpochs());
    if (!found) return;
    const repeated = ofEndedEpochs(this.#queue, found.epochs);
    for (let first = 0; first < repeated.length; first += BATCH) {
      const batch = repeated.slice(first, first + BATCH);
      await Promise.all(batch.map((kept) => this.#repeat(found.node, kept)));
      if (!batch.some(({ isSettled }) => isSettled)) return;
    }
  }

  /** Asks another region, or else this one. Each round has the next node: one that is cut off has old epochs. */
  async #currentEpochs(): Promise<{ node: Member; epochs: Epochs } | undefined> {
    this.#turn++;
    for (const isFar of [true, false]) {
      const nodes = this.#caller.view.members().filter(({ far }) => far === isFar);
      const node = nodes[this.#turn % nodes.length] as Member;
      const result = await this.#caller.sendOnce(node, { request: () => ({ path: "/v1/epochs" }) }, EPOCHS_TIMEOUT_MS);
      if ("status" in result) return { node, epochs: new Map(wire.list(result.message.epochs, epochEntry)) };
    }
    return undefined;
  }

  async #repeat(node: Member, kept: Kept): Promise<void> {
    if (now() >= kept.until) return;
    const call = { request: () => ({ path: kept.path, body: JSON.parse(kept.body) }) };
    const result = await this.#caller.sendOnce(node, call, this.#caller.settings.attemptTimeoutMs);
    kept.isSettled =
      "status" in result || (result.retryAfterMs === undefined && !result.isForeign && !isAccessDenied(result));
  }
}

/** Returns the last completions of ended epochs, newest first, and settles their earlier ones. */
function ofEndedEpochs(waiting: Kept[], current: Epochs): Kept[] {
  const ended = waiting.filter(({ place, epoch }) => epoch < (current.get(place) ?? 0));
  const name = ({ place, epoch }: Kept) => `${place}=${epoch}`;
  const last = new Map(ended.map((kept) => [name(kept), kept.confirmedAt]));
  for (const kept of ended) kept.isSettled = (last.get(name(kept)) ?? 0) - kept.confirmedAt > REPEATED_SPAN_MS;
  return ended.filter(({ isSettled }) => !isSettled).reverse();
}

function epochEntry(value: unknown): [string, number] {
  const { home, partition, epoch } = value as wire.Message;
  return [`${wire.text(home)}/${wire.number(partition)}`, wire.number(epoch)];
}
