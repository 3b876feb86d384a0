// One send of a call to one node: takes a place, goes as a single request or in a session, and interprets the response.

import { IS_BUN, IS_NODE } from "../platform/builtins.js";
import { utf8 } from "../platform/bytes.js";
import { now } from "../platform/clock.js";
import { activeTraceparent } from "../platform/tracing.js";
import type { AccessToken } from "./access-token.js";
import type { Call } from "./caller.js";
import { type ClusterView, isTopology, type Member } from "./cluster-view.js";
import {
  connectionFailure,
  failureOfResponse,
  gotNoConnection,
  isAccessDenied,
  overloadFailure,
  type SendFailure,
  timeoutFailure,
} from "./errors.js";
import { NodeTransport } from "./node-transport.js";
import type { ClientOptions, Settings } from "./options.js";
import { Places, type Waiter } from "./places.js";
import { MAX_BODY_BYTES, Session } from "./session.js";
import { bunFetch } from "./tls.js";
import {
  type FateOfLook,
  fetchTransport,
  type RawAnswer,
  type Received,
  type SendSignal,
  type Transport,
} from "./transport.js";
import { type Message, toJson } from "./wire.js";

/** Sends in flight or in a queue. */
const MAX_SENDS = 16_384;
/** How often a Reserve that has no place to wait in asks whether the other attempt has ended. */
const POLL_PERIOD_MS = 1000;
/** The path of a lookup with a longer or an empty part is refused with another error than its line would be. */
const USUAL_LOOKUP = /^\/v1\/keys\/[^/]{1,1024}\/[^/]{1,4096}$/;

type Result = Received | SendFailure;

/** What differs between the sends of a call. */
export interface Send {
  node: Member;
  waitMs: number;
  seen: number | undefined;
  limitMs: number;
  /** That of the whole call. */
  deadline: number;
  signal: SendSignal | undefined;
}

export class Sender {
  readonly #transport: Transport;
  readonly #view: ClusterView;
  readonly #token: AccessToken;
  readonly #settings: Settings;
  readonly #places = new WeakMap<Member, Places>();
  /** For sends that the node may hold back. In the places above they would keep out the completions that they wait for. */
  readonly #placesToWait = new WeakMap<Member, Places>();
  #authorization: string | undefined;
  #sends = 0;
  #isClosed = false;

  constructor(options: ClientOptions, settings: Settings, view: ClusterView, token: AccessToken) {
    this.#transport = transportOf(options, settings);
    this.#settings = settings;
    this.#view = view;
    this.#token = token;
  }

  async send(call: Call, send: Send): Promise<Result> {
    if (this.#sends >= MAX_SENDS && !call.isQuestion) {
      const message = `${MAX_SENDS} calls are waiting for the store: make fewer at a time`;
      return { code: "client-overloaded", message, definite: true, retryAfterMs: 10 };
    }
    this.#sends++;
    try {
      return await (send.waitMs > 0 ? this.#sendWithWait(call, send) : this.#send(call, send));
    } finally {
      this.#sends--;
    }
  }

  close(): void {
    this.#isClosed = true;
    this.#transport.close();
  }

  /**
   * The wait begins in the client if all places are taken. A call that gets none in time is then sent without it. Over
   * `fetch` a Reserve is also sent meanwhile, or the waits for slow keys would hold back its replay until the end.
   */
  async #sendWithWait(call: Call, send: Send): Promise<Result> {
    const { node, waitMs, limitMs, signal } = send;
    const places = this.#placesToWait.get(node) ?? new Places(node.origin, this.#settings.connections);
    this.#placesToWait.set(node, places);
    const waitUntil = now() + waitMs;
    const periodMs = call.isReserve && !(this.#transport instanceof NodeTransport) ? POLL_PERIOD_MS : waitMs;
    for (;;) {
      const since = now();
      const deadline = Math.min(since + periodMs, waitUntil);
      const times = { since, resumedAt: since, limitMs, deadline, latestStart: deadline };
      const waiter: Waiter = { ...times, signal, isNewRequest: false, isOfGrant: false };
      const turn = await new Promise((resolve) => places.enter(waiter, resolve));
      try {
        if (signal?.aborted) return timeoutFailure(node.origin, limitMs, true);
        const restMs = turn === "single" ? Math.max(Math.ceil(waitUntil - now()), 0) : 0;
        const rest = { ...send, waitMs: restMs, limitMs: Math.max(limitMs - waitMs + restMs, 1) };
        const result = await this.#send(call, rest);
        const isInProgress = "status" in result && result.message.outcome === "in_progress";
        if (turn === "single" || deadline === waitUntil || !isInProgress) return result;
      } finally {
        places.leave(waiter);
      }
    }
  }

  async #send(call: Call, send: Send): Promise<Result> {
    const { node, deadline, signal } = send;
    const { path, body } = call.request(send.waitMs, send.seen);
    const json = body && toJson(body as Message);
    const [places, since] = [this.#placesOf(node), now()];
    if (this.#authorization !== this.#token.header && this.#transport instanceof NodeTransport) {
      this.#authorization = this.#token.header;
      this.#transport.checkTokens();
    }
    const usesFetch = !(this.#transport instanceof NodeTransport);
    const timeLimitMs = Math.min(this.#settings.attemptTimeoutMs, this.#settings.deadlineMs);
    const waiter: Waiter = {
      since,
      resumedAt: since,
      limitMs: timeLimitMs,
      deadline,
      latestStart: call.isReserve ? deadline - timeLimitMs / 2 : deadline,
      signal,
      isNewRequest: !!call.isNewRequest,
      isPatient: usesFetch,
      isOfGrant: !!call.isOfGrant,
    };
    const members = call.route && send.waitMs === 0 && !call.isSingle && this.#membersOf(call.route, path, json);
    // The pool of `node:http` limits the other calls. Nothing but a place does that over `fetch`.
    const needsPlace = members || (send.waitMs === 0 && !call.isQuestion && usesFetch);
    let [sentAt, limitMs] = [since, send.limitMs];
    const begin = () => {
      sentAt = now();
      limitMs = Math.max(Math.min(send.limitMs, deadline - sentAt), 1);
    };
    const read = (answer: RawAnswer) => this.#read(answer, call, node);
    const take = (resolve: (turn: Promise<Result> | "single" | SendFailure) => void) =>
      places.enter(waiter, (turn) => {
        if (turn === "single" || turn instanceof Session) begin();
        if (!(turn instanceof Session)) return resolve(turn);
        resolve(turn.send({ members: members as string, isNew: !call.isOfGrant, limitMs, sentAt, signal, read }));
      });
    let turn: Result | "single" | undefined;
    try {
      turn = needsPlace ? await new Promise<Result | "single">(take) : undefined;
      const isSingle = turn === undefined || turn === "single";
      const result = isSingle ? await this.#exchange(call, { ...send, limitMs }, path, json, sentAt) : (turn as Result);
      if ("status" in result || result.sentAt !== undefined || result.code === "overloaded") return result;
      const mayBeLoad =
        call.backgroundLimitMs === undefined && result.retryAfterMs !== undefined && !isAccessDenied(result);
      const failed = { since, sentAt, limitMs, gotNoConnection: gotNoConnection(result) };
      const isLoad = mayBeLoad && places.load.explains(failed, now());
      return isLoad ? overloadFailure(node.origin, result.message, result.definite) : { ...result, sentAt };
    } finally {
      if (turn === "single") places.leave(waiter);
    }
  }

  /** The members of a call's line. A call without them is a single request, and takes no place: it is about to fail. */
  #membersOf(
    { tenant, key }: { tenant: string; key: string },
    path: string,
    json: string | undefined,
  ): string | undefined {
    if (json === undefined ? !USUAL_LOOKUP.test(path) : isTooLarge(json)) return undefined;
    const method = json === undefined ? "lookup" : path.slice("/v1/".length);
    const body = json ?? JSON.stringify({ tenant: `${tenant}`, key: `${key}` });
    const traceparent = activeTraceparent();
    return `"method":"${method}",${traceparent ? `"traceparent":"${traceparent}",` : ""}"body":${body}`;
  }

  async #exchange(call: Call, send: Send, path: string, body: string | undefined, began: number): Promise<Result> {
    if (this.#isClosed) return { code: "client-closed", message: "the client was closed", definite: true };
    const { node, waitMs, limitMs, signal } = send;
    const { origin } = node;
    const headers = { ...call.headers };
    if (body) headers["content-type"] = "application/json";
    if (this.#token.header) headers.authorization = this.#token.header;
    const response = await this.#transport.send({
      origin,
      path,
      headers,
      body,
      limitMs,
      mayWait: waitMs > 0,
      isQuestion: call.isQuestion || call.isPeek,
      isLook: call.isLook,
      // In other runtimes, nothing keeps the process alive for a caller that waits for the topology.
      isBackground: IS_NODE ? call.isQuestion : call.isLook,
      signal,
    });
    if (!("status" in response)) return response;
    const { status, header, text, sentAt = began } = response;
    const message = status === 304 ? {} : parseJson(text);
    response.endLook?.(this.#isClosed || status !== 200 ? "closes" : fateOfLook(node, message));
    if (status === 400 && text.startsWith("this port requires TLS")) {
      return connectionFailure("unreachable", true, `${origin} requires TLS: write https://HOST:PORT`);
    }
    return this.#read({ status, header, message, sentAt }, call, node);
  }

  #read(answer: RawAnswer, call: Call, node: Member): Result {
    const { status, message, header, sentAt } = answer;
    const isOutcome = typeof message === "object" && message !== null && (status === 200 || status === 304);
    const failure = isOutcome ? undefined : failureOfResponse(status, message, header);
    const at = now();
    if (failure?.code !== "status-foreign") node.heardAt = at;
    // A node whose disk hangs answers every Peek. As work, that would draw calls to it, and make its timeouts overloads.
    const isWork = failure ? failure.code === "overloaded" || failure.code === "key-unknown" : !call.isPeek;
    if (call.route && isWork) {
      this.#view.recordWork(node, at);
      this.#placesOf(node).load.recordAnswer(sentAt, failure?.code === "overloaded", at);
    }
    return failure ?? (answer as Received);
  }

  #placesOf(node: Member): Places {
    const known = this.#places.get(node);
    if (known) return known;
    const [transport, { origin }] = [this.#transport, node];
    const open = (onChange: () => void) => {
      if (this.#isClosed) return undefined;
      const authorization = this.#token.header;
      const hasToken = () => this.#token.header === authorization;
      const onLine = (nowMs: number) => {
        node.heardAt = nowMs;
      };
      const user = { origin, limitMs: this.#settings.attemptTimeoutMs, hasToken, onChange, onLine };
      return (transport as NodeTransport).openSession(authorization ? { authorization } : {}, user);
    };
    const { connections, deadlineMs, attemptTimeoutMs } = this.#settings;
    // An opening takes two round trips. At a distant node they would use up a deadline that has room for one send.
    const waitsForSession = deadlineMs > attemptTimeoutMs;
    const places = new Places(
      origin,
      connections,
      transport instanceof NodeTransport ? open : undefined,
      waitsForSession,
    );
    this.#places.set(node, places);
    return places;
  }
}

function transportOf(options: ClientOptions, settings: Settings): Transport {
  if (options.fetch) return fetchTransport(options.fetch);
  // The `node:http` of Bun ignores the connections that it is given, and opens its own without TLS.
  if (IS_BUN && options.tls) return fetchTransport(bunFetch(options.tls));
  return IS_NODE || options.tls ? new NodeTransport(settings) : fetchTransport((...args) => fetch(...args));
}

/**
 * Behind a balancer, only the connection of a look is known to lead to a healthy node. At a direct address the others are
 * as good, and a node that recovers from a stall has little time for the handshakes that would replace them.
 */
function fateOfLook({ isDirect }: Member, message: unknown): FateOfLook {
  if (!isTopology(message) || message.healthy === false) return "closes";
  return isDirect ? "joins" : "replaces";
}

/** A character has at most three bytes, so most calls need no counting. */
function isTooLarge(json: string): boolean {
  return 3 * json.length > MAX_BODY_BYTES && utf8(json).length > MAX_BODY_BYTES;
}

function parseJson(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}
