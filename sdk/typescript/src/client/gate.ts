// Decides whether a request whose Reserve has failed may run without protection.
//
// A failed call proves nothing about the store: a proxy may have reloaded, or this process may lack files. Were that
// taken for an outage, completed keys would run again without a flag. So the gate opens only if a node says that the key
// is unused, or if no node can be heard. docs/internals/client-rules.md has the rules.

import { isOutage } from "../http/refusals.js";
import { now } from "../platform/clock.js";
import { afterRealLimit } from "../platform/timers.js";
import type { Caller } from "./caller.js";
import type { Member } from "./cluster-view.js";
import { HoldfastError, isUnavailable, type SendFailure } from "./errors.js";
import type { Received } from "./transport.js";
import { type Message, replayOrDenial } from "./wire.js";

/** A program may have its middleware from one build of this package, and its client from the other. */
const MAY_RUN = Symbol.for("holdfast.mayRun");
/** How a node or a proxy refuses a call that it does not know. */
const UNKNOWN_CALL = ["status-foreign", "path-unknown", "input-invalid", "body-invalid"];

/** `old`: the nodes cannot be asked. If addresses differ, the later verdict counts. */
const VERDICTS = ["refused", "silent", "unused", "old", "closed"] as const;
type Verdict = (typeof VERDICTS)[number];

/** What a node has said to a Peek. An answer has the outcome of a completed key. */
interface Word {
  verdict: Verdict | Received;
  /** No other node can know better. */
  isFinal?: boolean;
  /** Only a node that finds the key unused says that. */
  isHealthy?: boolean;
  /** Something else has responded in the node's place. */
  isForeign?: boolean;
}

/** A Reserve that has failed. */
export interface Failed {
  /** What its sends had, with their nonce. */
  body: { tenant: string; key: string };
  error: HoldfastError;
  /** When it began to fail. */
  since: number;
}

/** Whether a request may run after this error at all. A late grant shows that the store works. */
export function reachesGate(error: unknown): error is HoldfastError {
  if (!(error instanceof HoldfastError)) return false;
  return error.code === "overloaded" || (isOutage(error) && error.code !== "grant-late");
}

/** Returns the answer for a completed key. Otherwise throws the error, which {@link mayRunAfter} then knows. */
export async function passGate(caller: Caller, failed: Failed): Promise<Received> {
  const { error } = failed;
  const verdict = await judge(caller, failed);
  if (typeof verdict === "object") return verdict;
  if (verdict === "old") throw error;
  throw Object.defineProperty(error, MAY_RUN, { value: verdict !== "closed" });
}

/** What the gate has decided. `undefined` if the nodes lack Peek, or the error is from a mock of the client. */
export function mayRunAfter(error: HoldfastError): boolean | undefined {
  return Reflect.get(error, MAY_RUN);
}

function wordOf(result: Received | SendFailure): Word {
  if (!("status" in result)) {
    if (result.definite && UNKNOWN_CALL.includes(result.code)) return { verdict: "old" };
    // A node that cannot read its replica cannot replay either.
    return { verdict: isUnavailable(result) ? "unused" : "closed", isForeign: result.code === "status-foreign" };
  }
  const { outcome, confirmed, healthy } = result.message;
  if (isCompleted(result.message)) return { verdict: result, isFinal: true };
  if (typeof outcome !== "string") return { verdict: "closed", isForeign: true };
  if (outcome !== "unused") return { verdict: "closed", isFinal: true };
  return { verdict: "unused", isFinal: confirmed === true, isHealthy: healthy === true };
}

/** The word of a node that is cut off does not count where a healthy one answers too, as behind a balancer. */
function weigh(finding: "healthy" | "unhealthy", word: Word): Word {
  // A proxy that passes only the paths of 0.8.0 may answer Peek with any status. No request would ever fail open.
  if (finding === "unhealthy" && word.isForeign) return { verdict: "old" };
  const counts = word.isFinal || word.verdict === "old" || word.isHealthy || finding === "unhealthy";
  return counts ? word : { verdict: "closed" };
}

async function judge(caller: Caller, failed: Failed): Promise<Verdict | Received> {
  const { view } = caller;
  const { hasPeek } = view;
  if (hasPeek === false) return "old";
  const nodes = view.members();
  const isHeard = ({ heardAt }: Member) => heardAt > failed.since;
  const isOverload = failed.error.code === "overloaded";
  const askLastHeard = () => {
    const [node] = nodes.filter(isHeard).sort((one, other) => +one.far - +other.far || other.heardAt - one.heardAt);
    return view.hasPeek && node ? peek(caller, node, failed.body, isOverload) : undefined;
  };
  const word = await askLastHeard();
  if (word?.isFinal || word?.verdict === "old") return word.verdict;
  // Without a topology, the store may be the mock of an application's test.
  const withoutWord = hasPeek ? "closed" : "old";
  // The handshakes of a look would add to an overload. But a leader that cannot commit also refuses calls as overloaded.
  if (isOverload && word?.isHealthy !== false) return withoutWord;
  const inquire = async (node: Member): Promise<Word> => {
    const finding = await caller.looks.finding(node);
    if (finding === "unknown") return { verdict: "closed" };
    if (finding === "refused" || finding === "silent" || finding === "old") return { verdict: finding };
    return weigh(finding, await peek(caller, node, failed.body, false));
  };
  const verdict = await combine(nodes.map(inquire));
  if (verdict !== "refused" && verdict !== "silent") return verdict;
  if (nodes.some(isHeard)) return withoutWord;
  if (verdict === "refused") return verdict;
  await untilQuietFor(caller.sendLimitMs, nodes);
  if (!nodes.some(isHeard)) return verdict;
  const lateWord = await askLastHeard();
  return lateWord?.isFinal ? lateWord.verdict : withoutWord;
}

/** A proxy at its limit refuses a whole look in a moment, and still passes other calls. They need time to be heard. */
async function untilQuietFor(limitMs: number, nodes: Member[]): Promise<void> {
  // The clock goes back if a user's test replaces it.
  const quietMs = Math.max(now() - Math.max(...nodes.map(({ heardAt }) => heardAt)), 0);
  if (quietMs < limitMs) await new Promise<void>((resolve) => afterRealLimit(limitMs - quietMs, resolve));
}

/** The error of a replay that cannot be read would leave the gate as an outage. */
function isCompleted(message: Message): boolean {
  try {
    return ["replay", "mismatch", "other_caller"].includes(replayOrDenial(message).outcome);
  } catch {
    return false;
  }
}

/** In an overload the question waits among the new requests. Otherwise it goes first, because those may all hang. */
async function peek(caller: Caller, node: Member, body: Failed["body"], isOverload: boolean): Promise<Word> {
  const request = () => ({ path: "/v1/peek", body });
  const call = { route: body, request, isPeek: true, isNewRequest: isOverload, isOfGrant: !isOverload };
  return wordOf(await caller.sendOnce(node, call, caller.sendLimitMs));
}

/** The first final word, without a wait for silent addresses; or else the verdict that counts most. */
function combine(words: Promise<Word>[]): Promise<Verdict | Received> {
  return new Promise((resolve, reject) => {
    const rankOf = ({ verdict, isFinal }: Word) => {
      if (isFinal) resolve(verdict);
      return VERDICTS.indexOf(verdict as Verdict);
    };
    Promise.all(words.map((word) => word.then(rankOf))).then(
      (ranks) => resolve(VERDICTS[Math.max(...ranks)] ?? "closed"),
      reject,
    );
  });
}
