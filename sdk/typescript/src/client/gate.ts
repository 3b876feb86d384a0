// The gate, through which a request whose Reserve has failed may run without protection.
//
// A failed call proves nothing about the store: a proxy may have reloaded, or this process may lack files. Were that
// taken for an outage, completed keys would run again without a flag. This file gathers facts, and `verdict` decides.

import { isOutage } from "../http/refusals.js";
import { now } from "../platform/clock.js";
import { afterRealLimit } from "../platform/timers.js";
import type { Caller } from "./caller.js";
import type { Member } from "./cluster-view.js";
import { HoldfastError, isUnavailable } from "./errors.js";
import type { Received } from "./transport.js";
import { decide, type Facts, hasNode, type Inquiry, type PeekAnswer } from "./verdict.js";
import { type Message, replayOrDenial } from "./wire.js";

/** A program may have its middleware from one build of this package, and its client from the other. */
const MAY_RUN = Symbol.for("holdfast.mayRun");

/** `completed` is the response of a node that has the key as completed. */
interface Peeked {
  answer: PeekAnswer;
  completed?: Received;
}

/** A Reserve that has failed. */
export interface Failed {
  /** What its sends had, with their nonce. */
  body: { tenant: string; key: string };
  error: HoldfastError;
  /** When it began to fail. */
  since: number;
}

/** Whether a request may run after this error at all. A late grant or a refusal shows that the store works. */
export function reachesGate(error: unknown): error is HoldfastError {
  if (!(error instanceof HoldfastError)) return false;
  return error.code === "overloaded" || (isOutage(error) && error.code !== "grant-late");
}

/** Returns the answer for a completed key. Otherwise throws the error, which {@link mayRunAfter} then knows. */
export async function passGate(caller: Caller, { body, error, since }: Failed): Promise<Received> {
  const { view } = caller;
  const [nodes, isOverload] = [view.members(), error.code === "overloaded"];
  const facts: Facts = { isOverload, isHeard: false, addresses: nodes.length, inquiries: [], hasWaited: false };
  let running: Map<Member, Promise<Inquiry & Peeked & { node: Member }>> | undefined;
  let completed: Received | undefined;
  for (;;) {
    // A user's test may stop the clock. With `>=`, a call from before its faked outage would keep the gate closed.
    const heard = view.members().filter(({ heardAt }) => heardAt > since);
    facts.isHeard = heard.length > 0;
    const step = decide(facts);
    if (step === "ask") {
      const [node] = heard.sort((one, other) => +one.far - +other.far || other.heardAt - one.heardAt);
      ({ answer: facts.answer, completed } = await peek(caller, node as Member, body, isOverload));
    } else if (step === "look") {
      running ??= new Map(nodes.map((node) => [node, inquire(caller, node, body)]));
      const ended = await Promise.race(running.values());
      running.delete(ended.node);
      facts.inquiries.push(ended);
      completed = ended.completed;
    } else if (step === "wait") {
      await untilSilentFor(caller.sendLimitMs, view.members());
      facts.hasWaited = true;
    } else if (completed) {
      return completed;
    } else {
      throw Object.defineProperty(error, MAY_RUN, { value: step === "open" });
    }
  }
}

/** Whether the request of a failed Reserve may run without protection. */
export function mayRunAfter(error: HoldfastError): boolean {
  // An error that has not passed the gate is from a user's test that has replaced `reserve`.
  return reachesGate(error) && (Reflect.get(error, MAY_RUN) ?? error.code !== "overloaded");
}

/** Looks at an address, and asks the node that answers there. */
async function inquire(caller: Caller, node: Member, body: Failed["body"]) {
  const finding = await caller.looks.finding(node);
  const peeked: Peeked = hasNode(finding) ? await peek(caller, node, body, false) : { answer: "missing" };
  return { node, finding, ...peeked };
}

/** In an overload the Peek waits among the new requests. Otherwise it goes first, because those may all hang. */
async function peek(caller: Caller, node: Member, body: Failed["body"], isOverload: boolean): Promise<Peeked> {
  const request = () => ({ path: "/v1/peek", body });
  const call = { route: body, request, isPeek: true, isNewRequest: isOverload, isOfGrant: !isOverload };
  const result = await caller.sendOnce(node, call, caller.sendLimitMs);
  if (!("status" in result)) return { answer: isUnavailable(result) ? "unavailable" : "missing" };
  const { outcome, confirmed, healthy } = result.message;
  if (isCompleted(result.message)) return { answer: "in_use", completed: result };
  if (outcome !== "unused") return { answer: typeof outcome === "string" ? "in_use" : "missing" };
  if (confirmed === true) return { answer: "unused" };
  return { answer: healthy === true ? "unused_on_healthy" : "unused_on_unhealthy" };
}

async function untilSilentFor(limitMs: number, nodes: Member[]): Promise<void> {
  // The clock goes back if a user's test replaces it.
  const silentMs = Math.max(now() - Math.max(...nodes.map(({ heardAt }) => heardAt)), 0);
  if (silentMs < limitMs) await new Promise<void>((resolve) => afterRealLimit(limitMs - silentMs, resolve));
}

/** The error of a replay that cannot be read would leave the gate as an outage. */
function isCompleted(message: Message): boolean {
  try {
    return ["replay", "mismatch", "other_caller"].includes(replayOrDenial(message).outcome);
  } catch {
    return false;
  }
}
