// One send of a call to one node: waits for a place in the node's window, and tells load from an outage.

import { IS_NODE } from "../platform/builtins.js";
import { now } from "../platform/clock.js";
import { after } from "../platform/timers.js";
import type { AccessToken } from "./access-token.js";
import type { Call } from "./caller.js";
import type { ClusterView, Member } from "./cluster-view.js";
import { connectionFailure, failureOfResponse, isAccessDenied, type SendFailure } from "./errors.js";
import { NodeTransport } from "./node-transport.js";
import type { ClientOptions, Settings } from "./options.js";
import { fetchTransport, type SendSignal, type Transport } from "./transport.js";
import { type Place, Window } from "./window.js";
import type { Message } from "./wire.js";

/** Sends in flight or in a queue. */
const MAX_SENDS = 16_384;
/** The pause after an overload that the client has found. A node requests the same. */
const OVERLOAD_PAUSE_MS = 200;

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

export interface Received {
  status: number;
  message: Message;
  header(name: string): string | undefined;
  /** When the send that was answered left the client's queue. */
  sentAt: number;
}

export class Sender {
  readonly #transport: Transport;
  readonly #view: ClusterView;
  readonly #token: AccessToken;
  readonly #windows = new WeakMap<Member, Window>();
  readonly #maxWindow: number;
  #sends = 0;
  #isClosed = false;

  constructor(options: ClientOptions, settings: Settings, view: ClusterView, token: AccessToken) {
    const hasPool = !options.fetch && (IS_NODE || options.tls);
    this.#transport = hasPool
      ? new NodeTransport(settings)
      : fetchTransport(options.fetch ?? ((...args) => fetch(...args)));
    this.#maxWindow = hasPool ? settings.connections : MAX_SENDS;
    this.#view = view;
    this.#token = token;
  }

  async send(call: Call, send: Send): Promise<Received | SendFailure> {
    if (this.#sends >= MAX_SENDS) {
      const message = `${MAX_SENDS} calls are waiting for the store: make fewer at a time`;
      return { code: "client-overloaded", message, definite: true, retryAfterMs: 10 };
    }
    const { node, limitMs } = send;
    const [window, began] = [this.#windowOf(node), now()];
    // A send that waits for another attempt must not keep that attempt's completion from its place.
    const needsPlace = call.route && send.waitMs === 0;
    if (needsPlace && call.isNewRequest && window.refuses(began)) return overload(node, "the call was not sent", true);
    const place: Place | undefined = needsPlace ? { isOfGrant: !!call.isOfGrant, limitMs, since: began } : undefined;
    let isAnswered = false;
    this.#sends++;
    try {
      if (place) window.enter(place, began);
      if (place && place.startedAt === undefined) await leavesQueue(place, send.signal);
      const sentAt = place ? place.startedAt : began;
      const result =
        sentAt === undefined || send.signal?.aborted
          ? connectionFailure("deadline-passed", true, `${node.origin} took no call in ${Math.ceil(limitMs)} ms`)
          : await this.#exchange(call, send, sentAt, Math.min((place?.since ?? began) + limitMs, send.deadline));
      isAnswered = "status" in result || result.code === "overloaded" || result.retryAfterMs === undefined;
      if ("status" in result) return result;
      const failure = this.#attributeToLoad(result, call, send, began);
      if (place && result.code === "unreachable" && failure !== result) window.recordNoConnection(now());
      return failure;
    } finally {
      this.#sends--;
      if (place) window.leave(place, isAnswered, now());
    }
  }

  close(): void {
    this.#isClosed = true;
    this.#transport.close();
  }

  /**
   * Turns the failure of a send into an overload if it has spent its time behind other calls. As an outage it would
   * fail open, and execute a key again that the store could replay.
   */
  #attributeToLoad(failure: SendFailure, call: Call, { node, limitMs }: Send, began: number): SendFailure {
    if (call.backgroundLimitMs !== undefined) return failure;
    const [window, at] = [this.#windowOf(node), now()];
    if (failure.code === "overloaded") window.busyAt = at;
    if (failure.code === "overloaded" || failure.code === "key-unknown") {
      this.#view.recordWork(node, at);
      return failure;
    }
    const isTemporary = failure.retryAfterMs !== undefined && !isAccessDenied(failure);
    const wasNeverSent = failure.unresponsive && failure.definite;
    const isBusy = (wasNeverSent || window.busyAt >= began) && !this.#view.wasSilent(node, began, at);
    const isLoad = isTemporary && isBusy && at - began >= limitMs / 3;
    return isLoad ? overload(node, failure.message, failure.definite) : failure;
  }

  async #exchange(call: Call, send: Send, sentAt: number, until: number): Promise<Received | SendFailure> {
    if (this.#isClosed) return { code: "client-closed", message: "the client was closed", definite: true };
    const { node, waitMs, seen, signal } = send;
    const { path, body } = call.request(waitMs, seen);
    const headers = { ...call.headers };
    if (body) headers["content-type"] = "application/json";
    if (this.#token.header) headers.authorization = this.#token.header;
    const response = await this.#transport.send({
      origin: node.origin,
      path,
      headers,
      body: body && JSON.stringify(body),
      limitMs: Math.round(until - sentAt),
      mayWait: waitMs > 0,
      isQuestion: call.isQuestion,
      signal,
    });
    if (!("status" in response)) return response;
    const { status, header, text } = response;
    const message = status === 304 ? {} : parseObject(text);
    if (message && (status === 200 || status === 304)) return { status, header, message, sentAt };
    if (status === 400 && text.startsWith("this port requires TLS")) {
      return connectionFailure("unreachable", true, `${node.origin} requires TLS: write https://HOST:PORT`);
    }
    return failureOfResponse(status, message, header);
  }

  #windowOf(node: Member): Window {
    if (!this.#windows.has(node)) this.#windows.set(node, new Window(this.#maxWindow));
    return this.#windows.get(node) as Window;
  }
}

/** Resolves when the send starts, has reached its time limit, or moves to another node. */
function leavesQueue(place: Place, signal: SendSignal | undefined): Promise<void> {
  return new Promise((resolve) => {
    const end = () => {
      cancelTimer();
      signal?.removeEventListener("abort", end);
      resolve();
    };
    const cancelTimer = after(place.limitMs, end);
    signal?.addEventListener("abort", end);
    place.onStart = end;
  });
}

function overload({ origin }: Member, detail: string, definite: boolean): SendFailure {
  const message = `${origin} is behind, and answers other calls (${detail})`;
  return { code: "overloaded", message, definite, retryAfterMs: OVERLOAD_PAUSE_MS };
}

function parseObject(text: string): Message | undefined {
  try {
    const value: unknown = JSON.parse(text);
    return typeof value === "object" && value !== null ? (value as Message) : undefined;
  } catch {
    return undefined;
  }
}
