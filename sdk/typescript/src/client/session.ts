// A session in JSON: calls and their answers as lines on one upgraded connection. `Places` decides what it gets.

import type { ClientRequest } from "node:http";
import type { Socket } from "node:net";
import { now } from "../platform/clock.js";
import { afterLimit } from "../platform/timers.js";
import { connectionFailure, type SendFailure, timeoutFailure } from "./errors.js";
import { IDLE_MS, MAX_RESPONSE_BYTES, type RawAnswer, type Received, type SendSignal } from "./transport.js";

/** A node ends the session at a line of more than 2 MiB. The rest is for the members around the body. */
export const MAX_BODY_BYTES = 2 * 1024 * 1024 - 1024;
const MAX_TIMEOUT_MS = 2 ** 31;
const LINE_FEED = 10;

export interface SessionCall {
  /** The members of its line besides `id` and `timeout_ms`, as JSON. */
  members: string;
  isNew: boolean;
  limitMs: number;
  sentAt: number;
  signal: SendSignal | undefined;
  /** Interprets the answer. It is also called if the caller has left. */
  read(answer: RawAnswer): Received | SendFailure;
}

/** What a session needs of its transport. */
export interface SessionHost {
  origin: string;
  /** The time for the upgrade and the first line. */
  limitMs: number;
  /** Whether the upgrade has reached something that could refuse it. */
  isConnected(): boolean;
  /** Whether the session has the client's present access token. */
  hasToken(): boolean;
  /** The state or the free places have changed. */
  onChange(): void;
  /** The node has sent a line. */
  onLine(nowMs: number): void;
  onTimeout(sentAt: number): void;
  onClose(): void;
}

type Finish = (result: Received | SendFailure) => void;

export class Session {
  /** `unreachable` and `refused` end an opening. A retired session takes no call, and closes when its callers have left. */
  state: "opening" | "open" | "retired" | "unreachable" | "refused" = "opening";
  readonly #host: SessionHost;
  readonly #request: ClientRequest;
  readonly #cancelOpening: () => void;
  /** A call keeps its place until it is answered, because the node still works on it after its caller has left. */
  readonly #inFlight = new Map<number, SessionCall>();
  readonly #callers = new Map<number, Finish>();
  #socket: Socket | undefined;
  #maxInFlight = 0;
  #maxNewCalls = 0;
  #newCalls = 0;
  #lastId = 0;
  #unwritten = "";
  #receivedAt = now();

  /** The host sends `request`. Only the timers of calls keep the process alive, so a script ends although its session is open. */
  constructor(request: ClientRequest, host: SessionHost) {
    this.#host = host;
    this.#request = request;
    this.#cancelOpening = afterLimit(host.limitMs, () => this.close(), { keepsAlive: false });
    const close = (error?: unknown) => this.close(error instanceof Error ? error : undefined);
    request.on("error", close).on("response", close);
    request.on("upgrade", (_, socket: Socket, head: Buffer) => {
      const split = lineSplitter(MAX_RESPONSE_BYTES, (line) => this.#readLine(line));
      const receive = (chunk: Buffer) => {
        try {
          split(chunk);
        } catch (error) {
          return close(error);
        }
        if (this.isOpen) host.onChange();
      };
      this.#socket = socket.on("data", receive).on("error", close).on("end", close).on("close", close);
      socket.on("drain", () => host.onChange());
      socket.setTimeout(IDLE_MS).on("timeout", () => this.retire());
      receive(head);
    });
  }

  get origin(): string {
    return this.#host.origin;
  }

  get isOpen(): boolean {
    return this.state === "open";
  }

  /** Whether the node has lowered its limit of new calls, as it does while it is behind. */
  get isLimited(): boolean {
    return this.#maxNewCalls < (7 / 8) * this.#maxInFlight;
  }

  /** Retires the session if its token was replaced. */
  mayTakeCalls(): boolean {
    if (!this.#host.hasToken()) this.retire();
    return this.isOpen;
  }

  /**
   * There is none while the socket takes no more. A call cannot be taken back from the socket's buffer: on a slow link
   * it would time out there and be written all the same, and its resend would time out behind it.
   */
  hasPlace(isNew: boolean): boolean {
    if (this.#socket?.writableNeedDrain) return false;
    return this.#inFlight.size < this.#maxInFlight && (!isNew || this.#newCalls < this.#maxNewCalls);
  }

  /** Takes a place. {@link flush} has to follow in the same turn of the event loop. Never rejects. */
  send(call: SessionCall): Promise<Received | SendFailure> {
    const { members, limitMs, signal } = call;
    const id = ++this.#lastId;
    this.#inFlight.set(id, call);
    if (call.isNew) this.#newCalls++;
    this.#unwritten += `{"id":${id},"timeout_ms":${Math.min(Math.ceil(limitMs), MAX_TIMEOUT_MS)},${members}}\n`;
    if (this.#unwritten.length >= (this.#socket?.writableHighWaterMark ?? 0)) this.flush();
    return new Promise((resolve) => {
      const finish: Finish = (result) => {
        cancelTimer();
        signal?.removeEventListener("abort", expire);
        this.#callers.delete(id);
        resolve(result);
        if (!this.isOpen && this.#callers.size === 0) this.close();
      };
      const expire = () => {
        const isConnectionSilent = this.#receivedAt <= (call.sentAt + now()) / 2;
        finish({ ...timeoutFailure(this.#host.origin, limitMs, false), isConnectionSilent });
      };
      const cancelTimer = afterLimit(limitMs, () => {
        this.#host.onTimeout(call.sentAt);
        expire();
      });
      signal?.addEventListener("abort", expire);
      this.#callers.set(id, finish);
    });
  }

  flush(): void {
    if (this.#unwritten) this.#socket?.write(this.#unwritten);
    this.#unwritten = "";
  }

  retireIfSilent(since: number): void {
    if (this.isOpen && this.#receivedAt <= since) this.retire();
  }

  /** The timer of the socket does not count the time in which a function was frozen or the machine slept. */
  retireIfIdle(nowMs: number): void {
    if (this.#callers.size === 0) this.retireIfSilent(nowMs - IDLE_MS);
  }

  retire(): void {
    if (this.state === "open" || this.state === "opening") this.#changeTo("retired");
    if (this.#callers.size === 0) this.close();
  }

  /** Fails the calls in flight as indefinite. */
  close(cause?: Error): void {
    this.#cancelOpening();
    (this.#socket ?? this.#request).destroy();
    this.#host.onClose();
    if (this.state === "opening") this.#changeTo(this.#host.isConnected() ? "refused" : "unreachable");
    if (this.state === "open") this.#changeTo("retired");
    const message = `${this.#host.origin}: ${cause?.message ?? "the session has ended"}`;
    for (const finish of this.#callers.values()) finish(connectionFailure("connection-lost", false, message, cause));
  }

  #changeTo(state: Session["state"]): void {
    this.state = state;
    this.#host.onChange();
  }

  /** Throws if the session cannot continue. */
  #readLine(line: string): void {
    const { id, status, headers, body, max_in_flight, max_new_calls, closing } = JSON.parse(line);
    const [call, at] = [this.#inFlight.get(id), now()];
    this.#host.onLine(at);
    // At its time limit the node fails a call itself. As an answer, that would keep the client on a node that decides
    // nothing, so the call times out like a single request.
    const hasTimedOut = call && status >= 500 && at >= call.sentAt + call.limitMs;
    if (!hasTimedOut) this.#receivedAt = at;
    if (call) {
      this.#inFlight.delete(id);
      if (call.isNew) this.#newCalls--;
      if (hasTimedOut) return;
      const header = (name: string) => headers?.[name]?.toString();
      const result = call.read({ status, header, message: body, sentAt: call.sentAt });
      // The session keeps the token of its upgrade. A proxy may have added that, and have a new one by now.
      const isRefused = "code" in result && result.code === "unauthenticated";
      this.#callers.get(id)?.(isRefused ? { ...result, isOfSession: true } : result);
      if (isRefused) this.retire();
    } else if (id === undefined) {
      if (status !== undefined) throw new Error(`the node has ended the session: ${body?.detail}`);
      if (closing) this.retire();
      if (Number.isInteger(max_in_flight)) this.#maxInFlight = max_in_flight;
      if (Number.isInteger(max_new_calls)) this.#maxNewCalls = max_new_calls;
      if (this.state !== "opening") return;
      if (this.#maxInFlight < 1 || this.#maxNewCalls < 1) throw new Error("the first line has no limits");
      this.#cancelOpening();
      this.state = "open";
    }
  }
}

/** Returns the function that takes the chunks of a stream. It throws as soon as a line has more than `maxBytes`. */
export function lineSplitter(maxBytes: number, onLine: (line: string) => void): (chunk: Buffer) => void {
  let [parts, bytes]: [Buffer[], number] = [[], 0];
  return (chunk) => {
    for (let from = 0; from < chunk.length;) {
      const end = chunk.indexOf(LINE_FEED, from);
      const part = chunk.subarray(from, end < 0 ? chunk.length : end);
      parts.push(part);
      bytes += part.length;
      if (bytes > maxBytes) throw new RangeError(`the response has more than ${maxBytes} bytes`);
      if (end < 0) return;
      const line = (parts.length > 1 ? Buffer.concat(parts) : part).toString();
      [parts, bytes, from] = [[], 0, end + 1];
      onLine(line);
    }
  };
}
