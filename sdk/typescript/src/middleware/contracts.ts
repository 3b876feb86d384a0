// The contracts of endpoints, cached. Only the first request of an endpoint waits for the store.

import type { StoreClient } from "../client/store-client.js";
import type { Contract } from "../client/types.js";
import { now } from "../platform/clock.js";
import { within } from "../platform/timers.js";

const RENEW_MS = 5000;
/** Pause between two tries while there is no contract at all. */
const RETRY_MS = 1000;
/** How long requests wait for the first fetch during an outage or where no key is required. Then the defaults apply. */
const SHORT_WAIT_MS = 3000;
/** The same at other times: the default deadline of a call. A platform may drop a fetch, which then never ends. */
const MAX_WAIT_MS = 15_000;
/** Callers choose paths, so the number of endpoints has no limit of its own. */
const MAX_ENTRIES = 4096;

type Source = Pick<StoreClient, "contract"> & { readonly isInOutage?: boolean };

interface Entry {
  contract?: Contract;
  dueAt: number;
  /** Set while requests wait for the first fetch. */
  first?: Promise<void> | undefined;
}

export class ContractCache {
  readonly #client: Source;
  /** The least recently used first. */
  readonly #entries = new Map<string, Entry>();

  constructor(client: Source) {
    this.#client = client;
  }

  /** The last contract that was fetched; `undefined` if none ever was. Never rejects. */
  async get(tenant: string, endpoint: string, ownStage?: string): Promise<Contract | undefined> {
    const name = JSON.stringify([tenant, endpoint]);
    const known = this.#entries.get(name);
    const entry = known ?? { dueAt: 0 };
    this.#entries.delete(name);
    this.#entries.set(name, entry);
    if (this.#entries.size > MAX_ENTRIES) this.#entries.delete(this.#entries.keys().next().value as string);
    if (now() >= entry.dueAt) {
      const fetching = this.#fetch(entry, tenant, endpoint);
      // Without its contract, a request that lacks a required key would run. So it waits for the resends too, unless
      // every node has failed already, or the middleware's own stage requires no key.
      const isShort = this.#client.isInOutage || ownStage === "observe" || ownStage === "optional";
      if (!known) entry.first = within(isShort ? SHORT_WAIT_MS : MAX_WAIT_MS, fetching);
    }
    await entry.first;
    entry.first = undefined;
    return entry.contract;
  }

  /** Returns the name of the policy of a request's path, if that policy holds keys. */
  async holdingPolicyOf(
    tenant: string,
    pathName: string,
    named: Contract | undefined,
    ownStage?: string,
  ): Promise<string | undefined> {
    if (!named?.pathPrefixes?.some((prefix) => pathName.startsWith(prefix))) return undefined;
    const found = await this.get(tenant, pathName, ownStage);
    if (found?.onLapse !== "hold" || found.holdByDefault) return undefined;
    return ["off", "observe"].includes(found.stage) ? undefined : found.policy;
  }

  async #fetch(entry: Entry, tenant: string, endpoint: string): Promise<void> {
    entry.dueAt = Number.POSITIVE_INFINITY;
    try {
      entry.contract = await this.#client.contract(tenant, endpoint, entry.contract);
    } catch {
      // The last contract stays. The reservation that follows reports the store's error.
    }
    entry.dueAt = now() + (entry.contract ? RENEW_MS : RETRY_MS);
  }
}
