// Holds back what an application writes to a `ServerResponse`. Middleware behind this one wraps the methods that are
// installed here and keeps them, so they are never removed: they change their mode.

import { AsyncResource } from "node:async_hooks";
import type { OutgoingHttpHeader, OutgoingHttpHeaders, ServerResponse } from "node:http";
import type { HeaderLines } from "../client/types.js";
import { withoutCookies } from "../http/cookies.js";
import type { Marks } from "../http/headers.js";
import { MAX_BODY_BYTES } from "../http/rules.js";
import type { WholeResponse } from "../http/stored-response.js";
import type { BodyEnd, HeldResponse, Sink, TapEnd } from "../middleware/exchange.js";

type Method = (...args: unknown[]) => unknown;
type Patched = "writeHead" | "write" | "end" | "flushHeaders" | "setHeader" | "addTrailers" | "destroy" | "emit";

/** A response with the methods of the `compression` middleware, and the state that Node.js sets when it closes. */
type Response = ServerResponse & { flush?: () => void; _closed?: boolean };

/** Sends a whole response, over the headers that earlier middleware has set. */
export function sendWhole(res: ServerResponse, { status, headers, body, trailers = [] }: WholeResponse): void {
  for (const name of new Set(headers.map(([name]) => name))) {
    const values = headers.filter(([other]) => other === name).map(([, value]) => value);
    if (name === "set-cookie") values.unshift(...cookiesOf(res));
    res.setHeader(name, values.length === 1 ? (values[0] as string) : values);
  }
  if (trailers.length > 0) res.setHeader("trailer", [...new Set(trailers.map(([name]) => name))].join(", "));
  else if (mayHaveBody(status)) res.setHeader("content-length", body.length);
  res.writeHead(status);
  if (trailers.length > 0) res.addTrailers(res.req.httpVersionMajor === 2 ? Object.fromEntries(trailers) : trailers);
  res.end(mayHaveBody(status) ? Buffer.from(body.buffer, body.byteOffset, body.length) : undefined);
}

export function linesOf(headers: OutgoingHttpHeaders): HeaderLines {
  const lines: HeaderLines = [];
  for (const [name, value = []] of Object.entries(headers)) {
    for (const line of Array.isArray(value) ? value : [value]) lines.push([name.toLowerCase(), String(line)]);
  }
  return lines;
}

export class ResponseCapture implements HeldResponse {
  status = 0;
  headers: HeaderLines = [];
  isFromError = false;
  thrown: unknown;
  /** Resolves when the application has begun its response; with `undefined` if it destroyed it instead. */
  readonly begun = Promise.withResolvers<HeldResponse | undefined>();
  /** Resolves when the response is no longer held back. */
  readonly released = Promise.withResolvers<void>();
  readonly #bodyEnd = Promise.withResolvers<BodyEnd>();
  readonly bodyEnd = this.#bodyEnd.promise;
  readonly #res: Response;
  readonly #before: OutgoingHttpHeaders;
  readonly #original = {} as Record<Patched, Method>;
  readonly #flush: (() => void) | undefined;
  readonly #gone: Promise<void>;
  /** `replacing`: another response is being written in place of the application's, which is then `discarding`. */
  #mode: "holding" | "passing" | "replacing" | "discarding" = "holding";
  #chunks: Buffer[] = [];
  #heldBytes = 0;
  #trailers: HeaderLines = [];
  #end: "ended" | "broken" | undefined;
  /** The head was not written before `end`, so Node.js would have computed the length. */
  #isSinglePiece = false;
  #isFlushed = false;
  #isCloseDeferred = false;
  #hasFailedLate = false;
  /** The handler threw between the head and the end. An error handler may still end the body. */
  #hasThrown = false;
  /** The listeners for the caller's departure have run. */
  #hasOutlivedCaller = false;
  #onLateFailure: (() => void) | undefined;
  #onLateCookie: (() => void) | undefined;
  /** The async context in which the application responded. Listeners of `finish` expect it. */
  #asyncContext: AsyncResource | undefined;
  #tap: { sink: Sink; resolve(end: TapEnd): void } | undefined;
  #observer: ((chunk: Uint8Array) => void) | undefined;

  /**
   * @param before The headers that earlier middleware has set.
   * @param gone Resolves when the response has left, or the caller has.
   * @param hidesClose Whether the application learns only afterwards that its caller has hung up.
   */
  constructor(res: ServerResponse, before: OutgoingHttpHeaders, gone: Promise<void>, hidesClose: boolean) {
    this.#res = res;
    // A framework adds a cookie to the list that it has.
    const cookies = before["set-cookie"];
    this.#before = Array.isArray(cookies) ? { ...before, "set-cookie": [...cookies] } : before;
    this.#gone = gone;
    this.#flush = this.#res.flush;
    this.#patch("writeHead", (...args) => this.#writeHead(args));
    this.#patch("flushHeaders", () => {
      this.#ensureHead();
      this.#isFlushed = true;
    });
    this.#patch("write", (...args) => this.#write(args));
    this.#patch("end", (...args) => this.#finish(args));
    this.#patch("destroy", (error) => this.#destroy(error));
    this.#patch("addTrailers", (trailers) => this.#addTrailers(trailers as OutgoingHttpHeaders | HeaderLines));
    this.#patch("setHeader", (...args) => {
      if (this.status === 0) return this.#original.setHeader(...args);
      const error = new Error("Cannot set headers after they are sent to the client");
      throw Object.assign(error, { code: "ERR_HTTP_HEADERS_SENT" });
    });
    if (hidesClose) this.#patch("emit", (...args) => this.#emit(args));
    Object.defineProperty(res, "headersSent", { configurable: true, get: () => this.status !== 0 });
    Object.defineProperty(res, "writableEnded", { configurable: true, get: () => this.#end === "ended" });
  }

  trailers(): HeaderLines {
    return this.#trailers;
  }

  onLateFailure(listener: () => void): void {
    this.#onLateFailure = listener;
    if (this.#hasFailedLate) listener();
  }

  onLateCookie(listener: () => void): void {
    this.#onLateCookie = listener;
  }

  tapBody(sink: Sink): Promise<TapEnd> {
    return new Promise((resolve) => {
      if (!this.#chunks.every((chunk) => sink(chunk))) resolve("stopped");
      else if (this.#end) resolve(this.#hasThrown ? "broken" : this.#end);
      else this.#tap = { sink, resolve };
    });
  }

  async forward(marks: Marks, observer?: (chunk: Uint8Array) => void): Promise<void> {
    const [res, chunks] = [this.#res, this.#chunks];
    this.#release("passing");
    this.#observer = observer;
    for (const chunk of chunks) observer?.(chunk);
    try {
      for (const [name, value] of Object.entries(marks)) {
        if (value === undefined) res.removeHeader(name);
        else res.setHeader(name, value);
      }
      this.#asyncContext?.runInAsyncScope(() => this.#sendHeld(chunks));
    } catch (error) {
      // Without the middleware the application would have got this error, for example for an invalid status.
      res.destroy(error as Error);
    }
    this.#emitDeferredClose();
    await this.#gone;
    if (!this.#end) setImmediate(() => (this.#hasOutlivedCaller = true));
  }

  /** Sends another response, and drops what the application has written and still writes. */
  replaceWith(response: WholeResponse): void {
    const res = this.#res;
    this.#release("replacing");
    for (const name of res.getHeaderNames()) res.removeHeader(name);
    for (const [name, value] of Object.entries(this.#before)) if (value !== undefined) res.setHeader(name, value);
    // Later middleware, such as a compression, must not see the other response.
    const later = { writeHead: res.writeHead, write: res.write, end: res.end };
    Object.assign(res, { writeHead: this.#original.writeHead, write: this.#original.write, end: this.#original.end });
    sendWhole(res, response);
    Object.assign(res, later, { writeHead: this.#original.writeHead });
    this.#mode = "discarding";
    this.#emitDeferredClose();
  }

  /** Records that the body will not be continued. */
  breakOff(): void {
    if (this.#mode === "holding") this.#setEnd("broken");
  }

  /** Records an exception of the application, if it came after the head of the response. */
  failLate(): void {
    if (this.status !== 0 && !this.#end) {
      this.#hasThrown = true;
      this.#bodyEnd.resolve(this.#isCallerGone() ? "dropped" : "broken");
    }
    if (this.#end !== "ended" || this.#hasFailedLate) return;
    this.#hasFailedLate = true;
    this.#onLateFailure?.();
  }

  #patch(name: Patched, holding: Method): void {
    const methods = this.#res as unknown as Record<Patched, Method>;
    const original = methods[name]?.bind(this.#res) ?? (() => {});
    const isBody = name === "write" || name === "end";
    this.#original[name] = original;
    methods[name] = (...args) => {
      if (this.#mode === "holding") return holding(...args);
      if (this.#mode === "discarding" && isBody) return name === "write" || this.#res;
      if (isBody && this.#observer) this.#observer(chunkOf(args));
      if (name === "end") this.#endPassing();
      if (name === "destroy") this.#bodyEnd.resolve(this.#isCallerGone() ? "dropped" : "broken");
      return original(...args);
    };
  }

  #writeHead([status, ...rest]: unknown[]): Response {
    const res = this.#res;
    if (this.status !== 0) return res;
    if (!(Number(status) >= 100 && Number(status) <= 999)) throw new RangeError(`Invalid status code: ${status}`);
    if (typeof rest[0] === "string") res.statusMessage = rest[0];
    const given = rest.find((argument) => typeof argument === "object") ?? {};
    for (const [name, value] of groupHeaders(given as OutgoingHttpHeaders | unknown[])) res.setHeader(name, value);
    res.statusCode = Number(status);
    this.status = res.statusCode;
    const isOwn = ([name, value]: [string, unknown]) => String(this.#before[name]) !== String(value);
    const own = linesOf(Object.fromEntries(Object.entries(res.getHeaders()).filter(isOwn)));
    this.headers = withoutCookies(own, [this.#before["set-cookie"] ?? []].flat());
    this.#asyncContext = new AsyncResource("holdfast.response");
    this.begun.resolve(this);
    return res;
  }

  /** Goes through the outermost `writeHead`, so that the hooks of later middleware run. */
  #ensureHead(): void {
    if (this.status === 0) this.#res.writeHead(this.#res.statusCode);
  }

  #write(args: unknown[]): boolean {
    this.#hold(chunkOf(args));
    const callback = args.find((argument) => typeof argument === "function");
    if (callback) process.nextTick(callback);
    return this.#heldBytes <= MAX_BODY_BYTES;
  }

  #finish(args: unknown[]): Response {
    const chunk = chunkOf(args);
    this.#isSinglePiece ||= this.status === 0;
    this.#hold(chunk);
    const callback = args.find((argument) => typeof argument === "function");
    if (callback) void this.#gone.then(() => this.released.promise).then(() => process.nextTick(callback));
    this.#setEnd("ended");
    return this.#res;
  }

  #hold(chunk: Buffer): void {
    this.#ensureHead();
    if (this.#end || chunk.length === 0) return;
    this.#chunks.push(chunk);
    this.#heldBytes += chunk.length;
    if (this.#tap?.sink(chunk) !== false) return;
    this.#tap.resolve("stopped");
    this.#tap = undefined;
  }

  #addTrailers(trailers: OutgoingHttpHeaders | HeaderLines): void {
    this.#trailers = linesOf(Object.fromEntries(groupHeaders(trailers)));
  }

  #destroy(error: unknown): Response {
    this.#setEnd("broken");
    if (this.status !== 0) return this.#res;
    this.#release("passing");
    this.begun.resolve(undefined);
    this.#original.destroy(error);
    this.#emitDeferredClose();
    return this.#res;
  }

  /** A closed response would stop the streams that are piped into it, and what they have is still to be stored. */
  #emit(args: unknown[]): unknown {
    if (args[0] !== "close") return this.#original.emit(...args);
    this.#isCloseDeferred = true;
    Object.assign(this.#res, { destroyed: false, _closed: false });
    return false;
  }

  #emitDeferredClose(): void {
    if (!this.#isCloseDeferred) return;
    Object.assign(this.#res, { destroyed: true, _closed: true });
    this.#original.emit("close");
  }

  #setEnd(end: "ended" | "broken"): void {
    this.#end ??= end;
    this.#tap?.resolve(this.#hasThrown ? "broken" : this.#end);
    this.#bodyEnd.resolve(this.#end);
  }

  /** A handler that ends the body in its listener for `close` has cancelled its work, and not finished it. */
  #endPassing(): void {
    this.#end ??= "ended";
    this.#bodyEnd.resolve(this.#isCallerGone() && !this.#hasOutlivedCaller ? "dropped" : "ended");
  }

  #isCallerGone(): boolean {
    return this.#isCloseDeferred || this.#res.destroyed || this.#res.req?.socket?.destroyed === true;
  }

  #release(mode: "passing" | "replacing"): void {
    this.#mode = mode;
    this.#chunks = [];
    this.#tap = undefined;
    Reflect.deleteProperty(this.#res, "headersSent");
    Reflect.deleteProperty(this.#res, "writableEnded");
    this.released.resolve();
  }

  #sendHeld(chunks: Buffer[]): void {
    const [res, original] = [this.#res, this.#original];
    const body = chunks.length === 1 ? (chunks[0] as Buffer) : Buffer.concat(chunks);
    // Node.js sends a head with the first byte, so the caller of a body that failed before sees no status.
    if (this.#end === "broken" && body.length === 0 && !this.#isFlushed) return void original.destroy();
    const isFramed = ["content-length", "transfer-encoding", "trailer"].some((name) => res.hasHeader(name));
    if (this.#isSinglePiece && !isFramed && mayHaveBody(this.status)) res.setHeader("content-length", body.length);
    const cookieCount = cookiesOf(res).length;
    original.writeHead(this.status);
    if (cookiesOf(res).length > cookieCount) this.#onLateCookie?.();
    if (this.#trailers.length > 0) original.addTrailers(Object.fromEntries(groupHeaders(this.#trailers)));
    if (this.#end === "ended") return void original.end(body.length > 0 ? body : undefined);
    const hasRoom = body.length > 0 ? original.write(body) : (original.flushHeaders() ?? true);
    this.#flush?.call(res);
    // The caller gets the partial body, as without the middleware. Destroying the socket now would drop it.
    if (this.#end === "broken") setImmediate(() => original.destroy());
    else if (hasRoom && body.length > MAX_BODY_BYTES) res.emit("drain");
  }
}

function cookiesOf(res: ServerResponse): string[] {
  return [res.getHeader("set-cookie") ?? []].flat().map(String);
}

function mayHaveBody(status: number): boolean {
  return status >= 200 && status !== 204 && status !== 304;
}

/** Copies the chunk of a `write` or `end`: the application may use its buffer again after the callback. */
export function chunkOf([chunk, encoding]: unknown[]): Buffer {
  if (typeof chunk === "string")
    return Buffer.from(chunk, typeof encoding === "string" ? (encoding as BufferEncoding) : "utf8");
  if (chunk instanceof Uint8Array) return Buffer.from(chunk);
  if (!chunk || typeof chunk === "function") return Buffer.alloc(0);
  throw new TypeError('The "chunk" argument must be of type string or an instance of Buffer or Uint8Array');
}

/** Reads the forms that `writeHead` takes: an object, pairs, or names and values in turn. */
export function groupHeaders(given: OutgoingHttpHeaders | unknown[]): [string, OutgoingHttpHeader][] {
  if (!Array.isArray(given)) return Object.entries(given) as [string, OutgoingHttpHeader][];
  const flat: unknown[] = Array.isArray(given[0]) ? given.flat() : given;
  const grouped = new Map<string, string[]>();
  for (let at = 0; at + 1 < flat.length; at += 2) {
    const name = String(flat[at]).toLowerCase();
    grouped.set(name, [...(grouped.get(name) ?? []), ...[flat[at + 1]].flat().map(String)]);
  }
  return [...grouped].map(([name, values]) => [name, values.length === 1 ? (values[0] as string) : values]);
}
