// The decision of the gate, as a pure function. `gate` gathers the facts. Every SDK has the same function, and tests it
// with sdk/conformance/vectors/gate.json.

/** The result of a look. If its connections differ, the later finding counts. */
export const FINDINGS = [
  "refused", // Nothing listens at the address.
  "silent", // Nothing has come from a node.
  "unhealthy", // A node has answered that it is cut off, or that its disk hangs.
  "unknown", // This process lacks files, ports or threads, or a node or a proxy has refused the request.
  "healthy",
] as const;
export type Finding = (typeof FINDINGS)[number];

/** What a node has said to a Peek. */
export type PeekAnswer =
  | "missing" // The Peek was not sent, was lost or refused, or a proxy has answered it.
  | "in_use" // The key is completed, running, lapsed or held.
  | "unused" // The key is unused, and its leader has confirmed that.
  | "unused_on_healthy" // The replica of a healthy node lacks the key.
  | "unused_on_unhealthy" // The replica of an unhealthy node lacks the key.
  | "unavailable"; // The node cannot read its replica, and so cannot replay either.

/** The look at one address, and the answer of the node that it has found. */
export interface Inquiry {
  finding: Finding;
  answer: PeekAnswer;
}

/** What the gate knows about one failed Reserve. */
export interface Facts {
  /** The Reserve has failed as `overloaded`. */
  isOverload: boolean;
  /** A node has been heard since the Reserve began to fail. */
  isHeard: boolean;
  /** The result of the step `ask`. */
  answer?: PeekAnswer | undefined;
  /** How many addresses may get calls. */
  addresses: number;
  /** The results of the step `look` so far. */
  inquiries: Inquiry[];
  /** The step `wait` is done. */
  hasWaited: boolean;
}

/** The verdict, or what the gate has to do for one. */
export type Step =
  | "ask" // Send a Peek to the node that was heard last.
  | "look" // Inquire at all addresses, unless that has begun, and wait until one more inquiry ends.
  | "wait" // Wait until the time limit of a send has passed since any node was heard.
  | "open" // The request runs unprotected.
  | "close"; // The request does not run.

/** Returns the next step. The gate calls it again after each one, until it returns `open` or `close`. */
export function decide({ isOverload, isHeard, answer, addresses, inquiries, hasWaited }: Facts): Step {
  const has = (wanted: PeekAnswer) => answer === wanted || inquiries.some((inquiry) => inquiry.answer === wanted);
  if (has("in_use")) return "close";
  if (has("unused")) return "open";
  const mayAsk = isHeard && answer === undefined;
  if (inquiries.length === 0 && mayAsk) return "ask";
  // The handshakes of a look would add to an overload. But a leader that cannot commit also refuses Reserves as
  // `overloaded`, because they pile up.
  if (isOverload && answer !== "unused_on_unhealthy") return "close";
  if (inquiries.length < addresses) return "look";
  if (inquiries.some(mayHaveResponse)) return "close";
  if (inquiries.some(({ finding }) => hasNode(finding))) return "open";
  // No new connection has reached a node. A proxy that drains, or is at its limit, still passes other calls.
  if (isHeard) return mayAsk ? "ask" : "close";
  const isDead = inquiries.every(({ finding }) => finding === "refused");
  return isDead || hasWaited ? "open" : "wait";
}

/** Whether a node has answered, which can be asked. */
export function hasNode(finding: Finding): boolean {
  return finding === "healthy" || finding === "unhealthy";
}

/** Behind a balancer, the look may reach a healthy node that has the key, and the Peek one that is cut off. */
function mayHaveResponse({ finding, answer }: Inquiry): boolean {
  if (finding === "unhealthy") return answer === "missing";
  if (finding === "healthy") return answer !== "unused_on_healthy";
  return finding === "unknown";
}
