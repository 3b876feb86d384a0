// Describes for the store what the middleware has seen of an attempt. It decides nothing, and removes credentials.

import { type Ending, typeOfError } from "../client/ending.js";
import type { Reserve } from "../client/types.js";
import { storedCookies } from "../http/cookies.js";
import { isGrpcWeb, type Unavailable, valuesOf } from "../http/headers.js";
import { encodeResponse, otherHeadersOf, type WholeResponse } from "../http/stored-response.js";
import { EMPTY } from "../platform/bytes.js";
import { sha256Hex } from "../platform/sha256.js";
import type { HeldResponse } from "./exchange.js";
import type { RequestContext } from "./request-context.js";

type Head = Pick<WholeResponse, "status" | "headers">;

/** What the program has stated about all attempts of an endpoint. */
export function statementsOf({ rules }: RequestContext): Ending {
  const { webhook, onFailure, statuses, profile, retentionMs } = rules;
  return { kind: webhook && `${webhook}_webhook`, onFailure, statuses, profile, retentionMs };
}

/** The facts of a response that is in memory. */
export function factsOfResponse(context: RequestContext, reserve: Reserve, response: WholeResponse): Ending {
  const { rules, exchange, caller } = context;
  if (response.body.length > rules.maxResponseBytes)
    return { ...factsOfHead(context, reserve, response, "size-exceeded"), bodySha256: sha256Hex(response.body) };
  const facts = describe(context, reserve, response);
  // Of a request that was compared in part no response is replayed: another request may have the same beginning.
  if (reserve.request?.partial) return { ...facts, unavailable: "size-exceeded", bodySha256: sha256Hex(response.body) };
  if (rules.headers.includes("set-cookie"))
    facts.response?.headers.push(...storedCookies(response.headers, reserve.key, exchange.headers, caller));
  return facts;
}

/** The facts of a response whose body is not stored. */
export function factsOfHead(context: RequestContext, reserve: Reserve, head: Head, unavailable: Unavailable): Ending {
  return { ...describe(context, reserve, { status: head.status, headers: head.headers, body: EMPTY }), unavailable };
}

/** The facts of an exception. It stops no other promise, so the work may continue. */
export function factsOfException(error: unknown): Ending {
  return { exception: typeOfError(error), mayContinue: true };
}

/** Where a response has come from: an exception, or another service. `received` are the statuses of outgoing calls. */
export function factsOfCause(response: HeldResponse, received: Iterable<number> = []): Ending {
  const statuses = isFromOtherService(response.thrown) ? [response.status, ...received] : [...received];
  return {
    ...(hasDied(response) && factsOfException(response.thrown)),
    receivedStatuses: statuses.length > 0 ? statuses : undefined,
  };
}

/** Whether a response stands for an exception. One that became a 4xx, or a 503 of a limiter, is a framework's way to answer. */
export function hasDied({ status, headers, isFromError, thrown }: HeldResponse): boolean {
  if (!isFromError || status < 500) return false;
  return status !== 503 || valuesOf(headers, "retry-after").length === 0 || isFromOtherService(thrown);
}

export function isSuccess({ status }: Head): boolean {
  return status >= 200 && status <= 299;
}

function describe({ rules }: RequestContext, { sender, request }: Reserve, response: WholeResponse): Ending {
  const envelope = encodeResponse(response, rules);
  if (isSuccess(response) && !isGrpcWeb(response)) return { response: envelope };
  const otherHeaders = otherHeadersOf(response.headers, envelope.headers);
  return { response: envelope, otherHeaders, sender, path: request?.path.split("?", 1)[0] };
}

/**
 * Whether an error has a response that was received, as those of stripe-node, axios, got, ky and the SDK of AWS do.
 * Limiters put headers on their errors too, but no `Date`. False proves nothing.
 */
function isFromOtherService(error: unknown): boolean {
  if (typeof error !== "object" || error === null) return false;
  const { headers, response, $metadata } = error as {
    headers?: { date?: unknown; get?: unknown };
    response?: { headers?: unknown };
    $metadata?: { httpStatusCode?: unknown };
  };
  const date = typeof headers?.get === "function" ? headers.get("date") : headers?.date;
  return Boolean(date || response?.headers || $metadata?.httpStatusCode);
}
