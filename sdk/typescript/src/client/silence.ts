// Tells a silent node from a slow one, and decides where a late send moves. Time is passed in.
//
// While a send is late, the client asks the nodes for the topology. A time limit on these questions would also expire
// if the client is paused, its network is down, or all nodes are distant or busy. So a node is silent only if another
// one has answered a question that was asked much later than its own.

import type { Member } from "./cluster-view.js";

const MIN_LATE_MS = 150;
const MAX_LATE_MS = 1000;
/** Longer than TCP takes to repeat one lost packet. */
const MIN_SILENCE_MS = 300;
const QUESTION_PERIOD_MS = 100;
/**
 * A node of the region that answers a question slowly is busy, so its period is this many times that latency, up to the
 * bound. Many workers with few calls each would otherwise send it several questions for every call.
 */
const BUSY_PERIOD_FACTOR = 8;
const MAX_QUESTION_PERIOD_MS = 1000;
/** Without it, a proxy that refuses the topology would get ten requests a second from each client. */
const PAUSE_AFTER_FAILURE_MS = 2000;
/** A platform may drop a question with the invocation that began it. Its node would stay silent for ever. */
const LOST_AFTER_MS = 6000;

/** A send to a node of the client's region. */
export interface WatchedSend {
  node: Member;
  tried: ReadonlySet<Member>;
  partition: number | undefined;
  /** That of the partition when the send began. */
  leader: string | undefined;
  sentAt: number;
  mayLeaveRegion: boolean;
}

/** What a client has heard from all nodes together. */
export class Watcher {
  lateAfterMs: number = MIN_LATE_MS;
  /** When the latest question that any node answered was asked. */
  #answered = Number.NEGATIVE_INFINITY;
  #checkedAt = Number.NEGATIVE_INFINITY;

  /** Nine steps up for one step down balance at twice the 90th percentile, without a list of samples. */
  recordLatency(latencyMs: number): void {
    const step = latencyMs > this.lateAfterMs / 2 ? 9 : -1;
    this.lateAfterMs = Math.min(Math.max(this.lateAfterMs + step, MIN_LATE_MS), MAX_LATE_MS);
  }

  recordCheck(nodes: Member[], sentAt: number, nowMs: number): void {
    // Questions may have been dropped with the invocation of the earlier sends. The answer to a new question would
    // then make their nodes silent.
    if (sentAt > this.#checkedAt) {
      for (const node of nodes) if (!this.isSilent(node)) node.askedAt = undefined;
    }
    this.#checkedAt = nowMs;
  }

  /** Returns the nodes to ask now. Other regions are asked only if this one may turn out to be silent. */
  beginQuestions(nodes: Member[], nowMs: number): Member[] {
    const asksFar = lacksMajority(nodes, (node) => node.askedAt !== undefined && nowMs >= node.nextQuestion);
    const asked = nodes.filter(({ standing, far }) => standing === "trusted" && (asksFar || !far));
    const due = asked.filter((node) => node.askedAt === undefined && nowMs >= node.nextQuestion);
    for (const node of due) [node.askedAt, node.nextQuestion] = [nowMs, nowMs + QUESTION_PERIOD_MS];
    return due;
  }

  endQuestion(node: Member, isAnswered: boolean, nowMs: number): void {
    if (!isAnswered) node.nextQuestion = nowMs + PAUSE_AFTER_FAILURE_MS;
    else if (node.askedAt !== undefined) {
      node.answered = node.askedAt;
      const periodMs = node.far ? 0 : Math.min(BUSY_PERIOD_FACTOR * (nowMs - node.askedAt), MAX_QUESTION_PERIOD_MS);
      node.nextQuestion = Math.max(node.nextQuestion, node.askedAt + periodMs);
    }
    this.#answered = Math.max(this.#answered, node.answered);
    node.askedAt = undefined;
  }

  forgetLostQuestions(nodes: Member[], nowMs: number): void {
    for (const node of nodes) {
      if (node.askedAt !== undefined && nowMs >= node.askedAt + LOST_AFTER_MS) node.askedAt = undefined;
    }
  }

  isSilent({ askedAt, workedAt }: Member): boolean {
    if (askedAt === undefined) return false;
    return this.#answered >= Math.max(askedAt, workedAt) + Math.max(this.lateAfterMs, MIN_SILENCE_MS);
  }

  /**
   * A silent leader keeps its calls until it is replaced: other nodes would forward them to it and fail them, and those
   * resends would use up the retry budget.
   */
  avoided(nodes: Member[], leader: string | undefined, staysInRegion = false): Member[] {
    const isRegionSilent = lacksMajority(nodes, (node) => this.isSilent(node));
    if (isRegionSilent && staysInRegion) return [];
    return nodes.filter((node) => (this.isSilent(node) && node.origin !== leader) || (isRegionSilent && !node.far));
  }

  /** The node to which a late send moves; `undefined` if it keeps waiting. */
  destination(nodes: Member[], leader: string | undefined, send: WatchedSend): Member | undefined {
    const hasLeaderChanged = send.leader !== undefined && send.leader !== leader;
    const helps = (to: Member) => {
      if (to.far) return send.mayLeaveRegion && lacksMajority(nodes, (node) => this.isSilent(node));
      if (leader) return to.origin === leader && (this.isSilent(send.node) || hasLeaderChanged);
      return this.isSilent(send.node);
    };
    const untried = nodes.filter((to) => to !== send.node && !send.tried.has(to) && to.standing === "trusted");
    return untried.find((to) => to.answered >= send.sentAt && !this.isSilent(to) && helps(to));
  }
}

/** Whether silent nodes leave the client's region without a majority. */
function lacksMajority(nodes: Member[], isSilent: (node: Member) => boolean): boolean {
  const near = nodes.filter(({ far, standing }) => !far && standing !== "new");
  return (
    near.some(isSilent) && 2 * near.filter((node) => isSilent(node) || node.standing === "suspect").length > near.length
  );
}
