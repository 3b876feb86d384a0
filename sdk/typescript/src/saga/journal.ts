// The checkpoint of a saga: its input, its steps, and how far it is undone. The format is the same in all languages.

import type { Envelope } from "../client/types.js";
import { secondsUp } from "../http/refusals.js";
import { fromUtf8, utf8 } from "../platform/bytes.js";

/** A checkpoint has 8,192 bytes, of which 1,024 stay free for `refused` and `undone`. */
const MAX_PROGRESS_BYTES = 8192 - 1024;
const MAX_DETAIL_BYTES = 256;

export interface Refusal {
  /** Absent if the function itself refused. */
  step?: string | undefined;
  status: number;
  detail: string;
}

export interface Journal {
  input: unknown;
  /** A step without `result` has begun, and may have had its effect. */
  steps: { name: string; result?: unknown }[];
  refused?: Refusal | undefined;
  /** The completed steps that are undone, counted from the last one. */
  undone?: number | undefined;
}

/** The value after a round trip through JSON; `null` for nothing. */
export function throughJson(value: unknown): unknown {
  return JSON.parse(JSON.stringify(value) ?? "null");
}

export function fits({ input, steps }: Journal): boolean {
  return utf8(JSON.stringify({ v: 1, input, steps })).length <= MAX_PROGRESS_BYTES;
}

/** A last result that does not fit stays out: a later attempt repeats that step to get it. */
export function formatJournal(journal: Journal): string {
  const { input, refused, undone } = journal;
  const last = journal.steps.at(-1);
  const steps = !last || fits(journal) ? journal.steps : [...journal.steps.slice(0, -1), { name: last.name }];
  const refusal = refused && { step: refused.step, status: refused.status, detail: refused.detail };
  return JSON.stringify({ v: 1, input, steps, refused: refusal, undone: undone || undefined });
}

/** Throws if the data is not a checkpoint of a version that this package knows. The error does not quote it. */
export function parseJournal(data: Uint8Array): Journal {
  if (data.length === 0)
    throw new SyntaxError("the checkpoint was erased: check the effects, then claim and complete the key");
  let parsed: Partial<Journal> & { v?: unknown };
  try {
    parsed = JSON.parse(fromUtf8(data)) ?? {};
  } catch {
    throw new SyntaxError("the checkpoint is not JSON");
  }
  const { v, input, steps, refused, undone = 0 } = parsed;
  if (v !== 1) throw new SyntaxError("the checkpoint has a version other than 1: update holdfast-client");
  const isStep = (step: Journal["steps"][number], at: number, all: unknown[]) =>
    typeof step?.name === "string" && (step.result !== undefined || at === all.length - 1);
  const hasSteps = Array.isArray(steps) && steps.every(isStep);
  const hasRefusal = refused === undefined || (isErrorStatus(refused?.status) && typeof refused.detail === "string");
  if (
    input === undefined ||
    !hasSteps ||
    !hasRefusal ||
    !Number.isInteger(undone) ||
    undone < 0 ||
    undone > steps.length
  ) {
    throw new SyntaxError("the checkpoint is not that of a saga");
  }
  return { input, steps, refused, undone };
}

/** A refusal that fits into the free part of a checkpoint. */
export function refusalOf(step: string | undefined, status: number, detail: string): Refusal {
  const bytes = utf8(String(detail).replace(/\p{Cc}/gu, " "));
  let end = Math.min(bytes.length, MAX_DETAIL_BYTES);
  // Continuation bytes of UTF-8 begin with the bits 10.
  while (((bytes[end] ?? 0) & 0xc0) === 0x80) end--;
  return { step, status: isErrorStatus(status) ? status : 422, detail: fromUtf8(bytes.subarray(0, end)) };
}

export function suspendedProblem(pages: string, retryAfterMs: number): Envelope {
  const detail = "a step cannot be completed now: retry with the same key to continue the operation";
  const envelope = problem(pages, "saga-suspended", { title: "The operation is suspended", status: 503, detail });
  envelope.headers.push(["retry-after", secondsUp(Math.max(retryAfterMs || 0, 0))], ["stripe-should-retry", "true"]);
  return envelope;
}

export function refusedProblem(pages: string, { step, status, detail }: Refusal): Envelope {
  return problem(pages, "saga-refused", { title: "The operation was refused and undone", status, detail }, { step });
}

export function compensationFailedProblem(pages: string, standing: string[]): Envelope {
  const title = "The operation was refused and could not be undone";
  const detail =
    "a step was refused, and the steps in standing could not be undone: do not send the request again, and contact the operator of the service";
  return problem(pages, "compensation-failed", { title, status: 500, detail }, { standing });
}

function problem(
  pages: string,
  code: string,
  facts: { title: string; status: number; detail: string },
  more?: object,
): Envelope {
  const members = { type: pages + code, ...facts, code, retryable: code === "saga-suspended", ...more };
  return {
    status: facts.status,
    headers: [["content-type", "application/problem+json"]],
    body: utf8(JSON.stringify(members)),
  };
}

function isErrorStatus(status: unknown): status is number {
  return Number.isInteger(status) && (status as number) >= 400 && (status as number) <= 599;
}
