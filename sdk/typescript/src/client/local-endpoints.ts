// The endpoints that a client knows to be `local`. Their reserves stay with a silent region for one send: if the region
// has only paused, it grants one copy of a request, and another region would grant the next copy without a flag.

/** Names may contain ids, so only the latest are kept. */
const MAX_NAMES = 1024;

export class LocalEndpoints {
  readonly #names = new Set<string>();

  has(tenant: string, endpoint: string): boolean {
    return this.#names.has(`${tenant} ${endpoint}`);
  }

  /** A `local` grant has epoch 0. A flagged one shows nothing: any endpoint that fails open may get it in an outage. */
  recordGrant(
    tenant: string,
    endpoint: string,
    grant: { fencing: { epoch: bigint }; possibleDuplicate: boolean },
  ): void {
    if (!grant.possibleDuplicate) this.record(tenant, endpoint, grant.fencing.epoch === 0n);
  }

  record(tenant: string, endpoint: string, isLocal: boolean): void {
    const name = `${tenant} ${endpoint}`;
    this.#names.delete(name);
    if (isLocal) this.#names.add(name);
    if (this.#names.size > MAX_NAMES) this.#names.delete(this.#names.values().next().value as string);
  }
}
