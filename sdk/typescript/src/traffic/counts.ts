// The counts of a reporter between two reports, within their limits. proto/holdfast/v1/traffic.proto defines them, and
// members have the names of its fields. No clock and no I/O.

import { cutToBytes } from "../platform/bytes.js";

/** Callers choose tenants, paths and versions, so their numbers and lengths have no limits of their own. */
const MAX_ENDPOINTS = 2000;
const MAX_CLIENTS = 16;
const MAX_TENANT_BYTES = 64;
const MAX_ENDPOINT_BYTES = 256;
/** The name of what is beyond a limit. */
const OTHER = "(other)";

const RETRY_VERDICTS = ["replayed", "in-progress", "outcome-unknown"];
/** The upper bounds of `replay_ages`, exclusive. Its last bucket has none. */
const REPLAY_AGES_MS = [1, 10, 60, 360, 1440, 3 * 1440, 7 * 1440, 30 * 1440].map((minutes) => minutes * 60_000);

/** What a request is counted under. */
export interface Source {
  tenant: string;
  endpoint: string;
  clientVersion: string;
}

/** Cuts the names to the lengths of a report. Untyped callbacks may return numbers. `clientVersion` is short enough. */
export function sourceOf(tenant: string, endpoint: string, clientVersion: string): Source {
  return {
    tenant: cutToBytes(String(tenant), MAX_TENANT_BYTES),
    endpoint: cutToBytes(String(endpoint), MAX_ENDPOINT_BYTES),
    clientVersion,
  };
}

/** The arrival of a request, its verdict and its comparison are counted when they happen: maybe in different reports. */
export class TrafficCounts {
  readonly #endpoints = new Map<string, ReturnType<typeof newEndpoint>>();

  get isEmpty(): boolean {
    return this.#endpoints.size === 0;
  }

  addRequest(source: Source, key: "none" | "child" | "other"): void {
    const { endpoint, client } = this.#entries(source);
    client.requests++;
    if (key === "none") client.without_key++;
    endpoint[key === "none" ? "without_key" : "with_key"]++;
    if (key === "child") endpoint.child_keys++;
  }

  addVerdict(source: Source, verdict: string, isUnprotected: boolean, replayAgeMs?: number): void {
    const { endpoint, client } = this.#entries(source);
    endpoint.verdicts[verdict] = (endpoint.verdicts[verdict] ?? 0) + 1;
    if (isUnprotected) endpoint.unprotected++;
    if (RETRY_VERDICTS.includes(verdict)) client.retries++;
    if (verdict === "key-reused") client.conflicts++;
    if (replayAgeMs === undefined) return;
    const bucket = REPLAY_AGES_MS.filter((bound) => replayAgeMs >= bound).length;
    endpoint.replay_ages[bucket] = (endpoint.replay_ages[bucket] ?? 0) + 1;
  }

  addComparison(source: Source, isRepeated: boolean): void {
    const { endpoint, client } = this.#entries(source);
    endpoint.compared_without_key++;
    if (!isRepeated) return;
    endpoint.repeated_without_key++;
    client.retries++;
  }

  /** Returns the counts as `EndpointTraffic` messages, and begins again at zero. */
  take(): object[] {
    const endpoints = [...this.#endpoints.values()];
    this.#endpoints.clear();
    return endpoints.map((endpoint) => ({ ...endpoint, clients: [...endpoint.clients.values()] }));
  }

  #entries(source: Source) {
    const isKept = hasRoom(this.#endpoints, JSON.stringify([source.tenant, source.endpoint]), MAX_ENDPOINTS);
    const names: [string, string] = isKept ? [source.tenant, source.endpoint] : ["", OTHER];
    const endpoint = entry(this.#endpoints, JSON.stringify(names), () => newEndpoint(...names));
    const version = hasRoom(endpoint.clients, source.clientVersion, MAX_CLIENTS) ? source.clientVersion : OTHER;
    return { endpoint, client: entry(endpoint.clients, version, () => newClient(version)) };
  }
}

function newEndpoint(tenant: string, endpoint: string) {
  return {
    tenant,
    endpoint,
    with_key: 0,
    without_key: 0,
    unprotected: 0,
    compared_without_key: 0,
    repeated_without_key: 0,
    child_keys: 0,
    verdicts: {} as Record<string, number>,
    clients: new Map<string, ReturnType<typeof newClient>>(),
    replay_ages: Array<number>(REPLAY_AGES_MS.length + 1).fill(0),
  };
}

function newClient(client_version: string) {
  return { client_version, requests: 0, without_key: 0, retries: 0, conflicts: 0 };
}

function hasRoom(map: Map<string, unknown>, name: string, most: number): boolean {
  return map.size < most || map.has(name);
}

function entry<T>(map: Map<string, T>, name: string, make: () => T): T {
  if (!map.has(name)) map.set(name, make());
  return map.get(name) as T;
}
