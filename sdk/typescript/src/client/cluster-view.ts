// The client's view of its cluster: nodes, leaders, log positions, epochs. All of it is a hint, except the positions:
// they only grow, and prevent a response that is older than an earlier one. Time and randomness are passed in.

import { partitionOf } from "../keys.js";
import { originOf, type Settings } from "./options.js";
import { type WatchedSend, Watcher } from "./silence.js";
import type { HomeEpoch } from "./types.js";

/** Limits of what responses can make the client store. */
const MAX_NODES = 64;
const MAX_HOMES = 1024;
const MAX_PARTITIONS = 65_535;
/** The time from the failure of a node to its first probe. It doubles if the node passes probes and fails calls. */
const MIN_SUSPICION_MS = 1000;
const MAX_SUSPICION_MS = 30_000;
const PROBE_PERIOD_MS = 2000;
/** Behind a load balancer the discovered nodes may never respond. */
const NEW_PROBE_PERIOD_MS = 30_000;
/** Nodes of its own region that a call tries before one of another: the whole region may be down. */
const MAX_LOCAL_TRIES = 2;
/** After such a pause the client is quiet, for the calls of two or three requests. */
const QUIET_PAUSE_MS = 5000;
const QUIET_CALLS = 8;
/** A node that has answered in this time still has an idle connection. */
const CONNECTED_MS = 29_000;

export interface Member {
  readonly origin: string;
  /** It is in another region, which has its own logs and leaders. */
  readonly far: boolean;
  /** The application named it, so it is never removed. */
  readonly configured: boolean;
  /** The topology lists the address for one node. That makes a balancer unlikely, but does not rule it out. */
  isDirect: boolean;
  standing: "trusted" | "suspect" | "new";
  probeAt: number;
  suspicionMs: number;
  workedAt: number;
  /** When anything last came from a node at this address, on any connection. A proxy's status does not count. */
  heardAt: number;
  /** It has failed a call since `workedAt`. */
  isFailing: boolean;
  /** When its open question was asked. */
  askedAt: number | undefined;
  /** When the last question that it answered was asked. */
  answered: number;
  nextQuestion: number;
}

export interface Topology {
  partitions: number;
  nodes: { node_id: number; address: string }[];
  leaders: (number | null)[];
  healthy?: boolean;
}

export class ClusterView {
  readonly watcher: Watcher = new Watcher();
  readonly #settings: Pick<Settings, "scheme" | "discover">;
  #members: Member[];
  #partitions: number | undefined;
  #calledAt = Number.POSITIVE_INFINITY;
  #quietCalls = 0;
  readonly #leaders = new Map<number, string | undefined>();
  readonly #positions = new Map<number, number>();
  readonly #epochs = new Map<string, Map<number, bigint>>();

  constructor(settings: Pick<Settings, "scheme" | "discover" | "nodes" | "elsewhere">) {
    this.#settings = settings;
    this.#members = [
      ...settings.nodes.map((origin) => member(origin, { far: false, configured: true })),
      ...settings.elsewhere.map((origin) => member(origin, { far: true, configured: true })),
    ];
  }

  /** Whether a response has named a position that cannot be sent, because keys cannot be mapped to partitions yet. */
  get lacksPartitions(): boolean {
    return this.#partitions === undefined && this.#positions.size > 0;
  }

  get isQuiet(): boolean {
    return this.#quietCalls > 0;
  }

  recordCall(nowMs: number): void {
    this.#quietCalls = nowMs - this.#calledAt >= QUIET_PAUSE_MS ? QUIET_CALLS : Math.max(this.#quietCalls - 1, 0);
    this.#calledAt = nowMs;
  }

  /** The nodes that may get calls: those of this region first, suspects last in each. */
  members(): Member[] {
    const rank = ({ far, standing }: Member) => (far ? 2 : 0) + (standing === "suspect" ? 1 : 0);
    return this.#members.filter(({ standing }) => standing !== "new").sort((one, other) => rank(one) - rank(other));
  }

  partition(tenant: string, key: string): number | undefined {
    return this.#partitions === undefined ? undefined : partitionOf(tenant, key, this.#partitions);
  }

  /** The highest log position seen of a partition. */
  position(partition: number | undefined): number | undefined {
    return partition === undefined ? undefined : this.#positions.get(partition);
  }

  /** The highest epoch seen of a home in a partition; 0 if none. */
  epoch(home: string, partition: number | undefined): bigint {
    return partition === undefined ? 0n : (this.#epochs.get(home)?.get(partition) ?? 0n);
  }

  /**
   * Picks the node of a send by these criteria, in this order; equal ones at random. The call was not sent to it; it
   * is not suspect; it is not silent; it is in this region, or in another one after two failures here; it leads
   * the partition, or is the one to which a quiet client is connected.
   */
  pick(
    partition: number | undefined,
    tried: ReadonlySet<Member>,
    random: number,
    isRegional = false,
    isLocal = false,
  ): Member {
    const leader = this.leader(partition);
    const avoided = this.watcher.avoided(this.#members, leader, isLocal && tried.size === 0);
    const preferred = this.isQuiet && tried.size === 0 ? this.#connectedOr(leader) : leader;
    const leavesRegion = [...tried].filter(({ far }) => !far).length >= MAX_LOCAL_TRIES;
    const rank = (node: Member) =>
      (node.standing === "new" || (isRegional && node.far) ? 32 : 0) +
      (tried.has(node) ? 16 : 0) +
      (node.standing === "suspect" ? 8 : 0) +
      (avoided.includes(node) ? 4 : 0) +
      (node.far !== leavesRegion ? 2 : 0) +
      (node.origin !== preferred ? 1 : 0);
    const best = Math.min(...this.#members.map(rank));
    const equals = this.#members.filter((node) => rank(node) === best);
    return equals[Math.floor(random * equals.length)] as Member;
  }

  leader(partition: number | undefined): string | undefined {
    return partition === undefined ? undefined : this.#leaders.get(partition);
  }

  /** Whether a late send could go anywhere else. */
  get hasSeveralNodes(): boolean {
    return this.#members.filter(({ standing }) => standing !== "new").length > 1;
  }

  /** Returns the nodes to ask now, and the one to which the send moves. */
  checkLateSend(send: WatchedSend, nowMs: number): { due: Member[]; destination?: Member | undefined } {
    // A node that answers other calls is busy. Questions and copies would add to its load.
    if (!this.wasSilent(send.node, send.sentAt, nowMs)) return { due: [] };
    this.watcher.recordCheck(this.#members, send.sentAt, nowMs);
    const due = this.watcher.beginQuestions(this.#members, nowMs);
    return { due, destination: this.watcher.destination(this.#members, this.leader(send.partition), send) };
  }

  /** Takes the leaders that a node has named. Without a topology its question has failed. */
  endQuestion(node: Member, topology: Topology | undefined, nowMs: number): void {
    if (!topology && this.watcher.isSilent(node)) this.suspect(node, nowMs);
    this.watcher.endQuestion(node, topology !== undefined, nowMs);
    if (!topology || node.far) return;
    const origins = this.#origins(topology.nodes);
    // Behind an alias or a balancer, the client cannot tell whether a node names itself.
    if (![...origins.values()].includes(node.origin)) return;
    for (const [partition, id] of topology.leaders.slice(0, topology.partitions).entries()) {
      const named = origins.get(id);
      // A node whose disk hangs names itself long after it was replaced.
      if (named && named !== node.origin) this.#leaders.set(partition, named);
    }
  }

  hasUntried(tried: ReadonlySet<Member>, isRegional = false, takesSuspects = false): boolean {
    const isUsable = ({ standing }: Member) => standing === "trusted" || (takesSuspects && standing === "suspect");
    return this.#members.some((node) => !tried.has(node) && isUsable(node) && !(isRegional && node.far));
  }

  /** Records that a node does not respond. Many calls that fail at once count as one failure. */
  suspect(node: Member, nowMs: number): void {
    for (const other of this.#members) {
      if (other.standing === "new") other.probeAt = Math.min(other.probeAt, nowMs + PROBE_PERIOD_MS);
    }
    if (node.standing !== "trusted") return;
    node.standing = "suspect";
    node.suspicionMs = Math.min(Math.max(2 * node.suspicionMs, MIN_SUSPICION_MS), MAX_SUSPICION_MS);
    node.probeAt = nowMs + node.suspicionMs;
  }

  /** Returns the nodes whose probe is due. The next one is scheduled at once, so a probe may fail or get lost. */
  beginProbes(nowMs: number): Member[] {
    this.watcher.forgetLostQuestions(this.#members, nowMs);
    const due = this.#members.filter(({ standing, probeAt }) => standing !== "trusted" && nowMs >= probeAt);
    for (const node of due) node.probeAt = nowMs + (node.standing === "new" ? NEW_PROBE_PERIOD_MS : PROBE_PERIOD_MS);
    return due;
  }

  passProbe(node: Member): void {
    node.standing = "trusted";
  }

  trust(node: Member): void {
    node.standing = "trusted";
    node.suspicionMs = 0;
  }

  /**
   * Records that a node has answered a call on a key, or refused one as overloaded. Topologies and contracts do not
   * count: a node whose disk hangs still serves them from memory.
   */
  recordWork(node: Member, nowMs: number): void {
    node.workedAt = nowMs;
    node.isFailing = false;
  }

  recordFailure(node: Member): void {
    node.isFailing = true;
  }

  /**
   * Whether a node did no work in the second half of a send. A slow one answers other calls meanwhile. The first half
   * does not count, because the node may have stopped just after the send began.
   */
  wasSilent(node: Member, sentAt: number, nowMs: number): boolean {
    return node.workedAt <= (sentAt + nowMs) / 2;
  }

  /** Records the leader of a partition. Returns false if only a new topology can make it a member. */
  setLeader(partition: number, address: string): boolean {
    // Nearly every response names a member, and parsing a URL is slow.
    const isOrigin = this.#members.some(({ origin }) => origin === address);
    const leader = isOrigin ? address : originOf(address, this.#settings.scheme);
    this.#leaders.set(partition, leader);
    return !this.#settings.discover || this.#members.some(({ origin }) => origin === leader);
  }

  /** Records what came with an outcome. The position of another region's log means nothing here. */
  observe({ home, partition, epoch }: HomeEpoch, position: number, from: Member): void {
    if (partition >= (this.#partitions ?? MAX_PARTITIONS)) return;
    if (!from.far && position > (this.#positions.get(partition) ?? 0)) this.#positions.set(partition, position);
    if (!this.#epochs.has(home) && this.#epochs.size < MAX_HOMES) this.#epochs.set(home, new Map());
    if (epoch > this.epoch(home, partition)) this.#epochs.get(home)?.set(partition, epoch);
  }

  /** Replaces discovered nodes and leaders. Of another region only the number of partitions is taken. */
  applyTopology({ partitions, nodes, leaders }: Topology, from: Member): void {
    if (this.#partitions !== undefined && this.#partitions !== partitions) {
      this.#positions.clear();
      this.#epochs.clear();
    }
    this.#partitions = partitions;
    if (from.far) return;
    const origins = this.#origins(nodes);
    for (const [partition, id] of leaders.slice(0, partitions).entries()) {
      const named = origins.get(id);
      // A hung node never learns that it was replaced. Its topology would draw the calls back to it.
      if (!this.#members.some(({ origin, isFailing }) => isFailing && origin === named))
        this.#leaders.set(partition, named);
    }
    const listed = [...origins.values()];
    if (this.#settings.discover) this.#discover(new Set(listed));
    for (const node of this.#members) node.isDirect = listed.filter((origin) => origin === node.origin).length === 1;
  }

  #discover(named: Set<string>): void {
    this.#members = this.#members.filter(({ configured, origin }) => configured || named.has(origin));
    for (const { origin } of this.#members) named.delete(origin);
    for (const origin of named) this.#members.push(member(origin, { far: false, configured: false }));
  }

  /** A hop to the leader costs less than a handshake with it, which a quiet client would need for most requests. */
  #connectedOr(leader: string | undefined): string | undefined {
    const since = Math.max(this.#calledAt - CONNECTED_MS, 0);
    const connected = this.#members.filter(({ far, isFailing, workedAt }) => !far && !isFailing && workedAt > since);
    if (connected.some(({ origin }) => origin === leader)) return leader;
    return connected.sort((one, other) => other.workedAt - one.workedAt)[0]?.origin ?? leader;
  }

  #origins(nodes: Topology["nodes"]): Map<number | null, string> {
    const origins = new Map<number | null, string>();
    for (const { node_id, address } of nodes.slice(0, MAX_NODES)) {
      const origin = originOf(address, this.#settings.scheme);
      if (origin) origins.set(node_id, origin);
    }
    return origins;
  }
}

export function isTopology(body: unknown): body is Topology {
  const { partitions = 0, nodes, leaders } = (body ?? {}) as Partial<Topology>;
  const isCount = Number.isInteger(partitions) && partitions >= 1 && partitions <= MAX_PARTITIONS;
  const hasNodes = Array.isArray(nodes) && nodes.every((node) => typeof node?.address === "string");
  return isCount && hasNodes && Array.isArray(leaders);
}

function member(origin: string, kind: Pick<Member, "far" | "configured">): Member {
  return {
    origin,
    ...kind,
    isDirect: false,
    standing: kind.configured ? "trusted" : "new",
    probeAt: 0,
    suspicionMs: 0,
    workedAt: 0,
    heardAt: Number.NEGATIVE_INFINITY,
    isFailing: false,
    askedAt: undefined,
    answered: Number.NEGATIVE_INFINITY,
    nextQuestion: 0,
  };
}
