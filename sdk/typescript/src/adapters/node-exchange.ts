// A request and its response as Node.js has them, for Express and Fastify.

import type { IncomingMessage, OutgoingHttpHeaders, ServerResponse } from "node:http";
import type { Readable } from "node:stream";
import type { HeaderLines } from "../client/types.js";
import { attachExecution, type Execution, runInScope } from "../execution.js";
import { MAX_BODY_BYTES } from "../http/rules.js";
import type { WholeResponse } from "../http/stored-response.js";
import type { Log } from "../log.js";
import type { Exchange, HeldResponse, RunningWork, Sink, TapEnd, Upload } from "../middleware/exchange.js";
import { hex, toBytes } from "../platform/bytes.js";
import { createSha256, sha256 } from "../platform/sha256.js";
import { lateResponse } from "./late-response.js";
import { ResponseCapture, sendWhole } from "./node-response.js";
import { NodeUpload } from "./node-upload.js";
import { parsedBody, unparsedBody } from "./parsed-body.js";

/** What differs between frameworks. */
export interface NodeFramework<Request> {
  request: Request;
  req: IncomingMessage;
  res: ServerResponse;
  target: string;
  rightOrder: string;
  log: Log;
  authenticatedCaller(): string | undefined;
  isBodyConsumed(): boolean;
  tapBody(sink: Sink): Promise<TapEnd>;
  /** The stream from which the application reads the body, if that is not `req`. */
  unreadBody?(): Readable;
  /** The response headers that earlier middleware has set. */
  earlierHeaders(): OutgoingHttpHeaders;
  /** Calls the rest of the application. */
  next(): void;
  /** Called before a response is sent in place of the application's. */
  takeOver?(): void;
  /** A handler may return a promise of its response's end, so one that has not ended shows work only after an error. */
  handlersAwaitResponses?: boolean;
}

/** What timeout middleware answers. */
const TIMEOUTS = [408, 503, 504];

/** Requests of which only a tap has read, which has put all of it back. */
const restored = new WeakSet<Readable>();

export class NodeExchange<Request extends object> implements Exchange<Request> {
  readonly request: Request;
  readonly method: string;
  readonly host: string;
  readonly target: string;
  headers: HeaderLines = [];
  readonly rightOrder: string;
  readonly #framework: NodeFramework<Request>;
  readonly #gone = Promise.withResolvers<void>();
  #isClosed = false;
  #capture: ResponseCapture | undefined;
  /** Stands for a body that was read before the middleware. */
  #parsedBody: Uint8Array | undefined;
  #runningHandlers = 0;
  #handlersEnded: PromiseWithResolvers<void> | undefined;

  constructor(framework: NodeFramework<Request>) {
    const { req, res } = framework;
    this.#framework = framework;
    this.request = framework.request;
    this.method = req.method ?? "";
    this.host = String(req.headers[":authority"] ?? req.headers.host ?? "");
    // A target may be an absolute URL (RFC 9112 section 3.2.2), and is routed by its path then.
    this.target = framework.target.replace(/^https?:\/\/[^/?]*\/?/i, "/");
    this.rightOrder = framework.rightOrder;
    // Adapters for serverless platforms fill in `headers` only.
    const raw = req.rawHeaders?.length ? req.rawHeaders : Object.entries(req.headers).flat();
    for (let at = 0; at < raw.length; at += 2) {
      const name = String(raw[at]).toLowerCase();
      if (!name.startsWith(":")) this.headers.push([name, String(raw[at + 1])]);
    }
    const close = () => {
      this.#isClosed = true;
      this.#gone.resolve();
    };
    if (res.destroyed) close();
    res.once("finish", this.#gone.resolve).once("close", close);
  }

  /** Whether the application was called under the middleware. */
  get isExecuted(): boolean {
    return this.#capture !== undefined;
  }

  authenticatedCaller(): string | undefined {
    return this.#framework.authenticatedCaller();
  }

  isBodyConsumed(): boolean {
    if (!this.#framework.isBodyConsumed()) return false;
    this.#parsedBody = parsedBody(this.#framework.req);
    if (this.#parsedBody) this.headers = this.headers.filter(([name]) => name !== "content-encoding");
    return !this.#parsedBody;
  }

  isBodyRebuilt(): boolean {
    return !!this.#parsedBody?.length && unparsedBody(this.#framework.req) === undefined;
  }

  isCallerGone(): boolean {
    const { req, res } = this.#framework;
    return this.#isClosed || req.socket?.destroyed === true || (!this.#capture && res.headersSent);
  }

  async tapBody(sink: Sink): Promise<TapEnd> {
    if (!this.#parsedBody) return this.#framework.tapBody(sink);
    return sink(this.#parsedBody.subarray(0, MAX_BODY_BYTES + 1)) ? "ended" : "stopped";
  }

  watchBody(onChunk: (chunk: Uint8Array) => void, onEnd: () => void): void {
    const { req, res } = this.#framework;
    const { "content-length": length, "transfer-encoding": coding } = req.headers;
    const isEmpty = length === undefined ? req.httpVersionMajor === 1 && coding === undefined : length === "0";
    if (isEmpty) onEnd();
    if (isEmpty || isConsumed(req)) return;
    watchEvents(req, onChunk, () => {
      // After the response Node.js discards the rest of a body, and HTTP/2 ends that of a caller who has gone.
      if (!res.writableEnded && !req.aborted) onEnd();
    });
  }

  watchUpload(): Upload {
    const hashing = this.#hashBody();
    const upload = new NodeUpload(this.#framework.req);
    void hashing.then((digest) => Object.assign(upload, { sha256: digest }));
    return upload;
  }

  digestBody(): Promise<string | undefined> {
    const hashing = this.#hashBody();
    (this.#framework.unreadBody?.() ?? this.#framework.req).resume();
    return hashing;
  }

  pass(): void {
    this.#callApplication();
  }

  execute(execution: Execution | undefined): Promise<HeldResponse | undefined> {
    const { req, res } = this.#framework;
    const capture = new ResponseCapture(
      res,
      this.#framework.earlierHeaders(),
      this.#gone.promise,
      execution !== undefined,
    );
    this.#capture = capture;
    if (execution) void capture.released.promise.then(keepReadable(req));
    attachExecution(execution, this.request, req);
    runInScope(execution && { execution }, () => this.#callApplication());
    return capture.begun.promise;
  }

  /** Records that a handler runs. Returns the function that records its end. */
  beginHandler(): () => void {
    this.#runningHandlers++;
    return () => {
      if (--this.#runningHandlers === 0) this.#handlersEnded?.resolve();
    };
  }

  async handlersEnded(): Promise<void> {
    if (this.#runningHandlers === 0) return;
    this.#handlersEnded = Promise.withResolvers<void>();
    await this.#handlersEnded.promise;
  }

  async runningWork(): Promise<RunningWork | undefined> {
    const { req, res, handlersAwaitResponses } = this.#framework;
    const capture = this.#capture as ResponseCapture;
    // A handler that has responded itself returns before the next turn of the event loop.
    if (this.#runningHandlers > 0) await new Promise((resolve) => setImmediate(resolve));
    const isRunning = this.#runningHandlers > 0 && (capture.isFromError || !handlersAwaitResponses);
    // `connect-timeout` sets this member.
    const hasTimedOut = (req as { timedout?: unknown }).timedout === true;
    if (!isRunning && !hasTimedOut) return undefined;
    const isOfFastify = (capture.thrown as { code?: unknown } | undefined)?.code === "FST_ERR_HANDLER_TIMEOUT";
    return {
      isTimeout: hasTimedOut || isOfFastify || TIMEOUTS.includes(capture.status),
      ended: isRunning ? this.handlersEnded() : undefined,
      late: () => Promise.all([capture.released.promise, this.#gone.promise]).then(() => lateResponse(res)),
    };
  }

  respond(response: WholeResponse): Promise<void> {
    const { req, res } = this.#framework;
    try {
      if (this.#capture) this.#capture.replaceWith(response);
      else if (!res.headersSent) {
        this.#framework.takeOver?.();
        if (response.status === 408 && req.httpVersionMajor === 1) res.setHeader("connection", "close");
        sendWhole(res, response);
        // The rest of the body stands before the next request of the connection.
        req.resume();
      }
    } catch (error) {
      res.destroy(error as Error);
    }
    return this.#gone.promise;
  }

  /** Records an exception of the application. Resolves when nothing of the response is held back any more. */
  fail(error: unknown): Promise<void> | undefined {
    this.noteThrown(error);
    const capture = this.#capture;
    if (capture?.status === 0) capture.isFromError = true;
    if (!capture || capture.status === 0) return undefined;
    // The framework would destroy the connection, with what is held back for it.
    capture.breakOff();
    capture.failLate();
    return capture.released.promise;
  }

  /** Records an exception from which the response may get its status. */
  noteThrown(error: unknown): void {
    if (this.#capture?.status === 0) this.#capture.thrown ??= error;
  }

  /** Records an exception of a handler, if it came after the head of its response. */
  failLate(): void {
    this.#capture?.failLate();
  }

  async #hashBody(): Promise<string | undefined> {
    if (this.#parsedBody) return hex(sha256(this.#parsedBody));
    const { req, unreadBody } = this.#framework;
    const body = unreadBody?.() ?? req;
    const found = await hashArriving(body);
    // HTTP/2 ends a body that was cut like a whole one. With the digest of a part, the retry would get `key-reused`.
    const length = body === req ? req.headers["content-length"] : undefined;
    const isWhole = length === undefined ? req.httpVersionMajor === 1 || !req.aborted : found?.bytes === Number(length);
    return isWhole ? found?.sha256 : undefined;
  }

  #callApplication(): void {
    try {
      this.#framework.next();
    } catch (error) {
      // Frameworks catch the exceptions of handlers; a plain server does not.
      this.#framework.log("the handler threw", { error });
      this.failLate();
      this.#framework.res.destroy();
    }
  }
}

export function isConsumed(req: Readable): boolean {
  const wasRead = req.readableDidRead && !restored.has(req);
  return wasRead || req.readableEnded || req.readableFlowing === true || req.readableEncoding !== null;
}

/**
 * Shows the body of a request to `sink` as the HTTP parser pushes it, and leaves it in the stream. Reading it and
 * putting it back would end the stream of an empty body, which body parsers then refuse.
 */
export function tapIncoming(req: IncomingMessage, sink: Sink): Promise<TapEnd> {
  return new Promise((resolve) => {
    if (req.destroyed) return resolve("broken");
    const buffered = peek(req);
    if (buffered && !sink(buffered)) return resolve("stopped");
    // A request that an adapter has made is complete from the start, and pushes its body at the first read.
    if (req.complete && (buffered || !(Number(req.headers["content-length"]) > 0))) return resolve("ended");
    const push = req.push;
    const finish = (end: TapEnd) => {
      req.push = push;
      req.off("close", broken);
      resolve(end);
    };
    const broken = () => finish("broken");
    req.on("close", broken).push = (chunk, encoding) => {
      if (chunk === null) finish("ended");
      else if (!sink(typeof chunk === "string" ? Buffer.from(chunk, encoding) : chunk)) finish("stopped");
      // The sink, not the size of the stream's buffer, decides how much is read ahead.
      return push.call(req, chunk, encoding) || req.push !== push;
    };
    req._read(0);
  });
}

/**
 * Hashes a stream of which nothing was read yet, and reads nothing ahead. It sees the bytes as they are pushed, because
 * the application may have them decoded. `undefined` if the stream breaks off.
 */
function hashArriving(stream: Readable): Promise<{ sha256: string; bytes: number } | undefined> {
  return new Promise((resolve) => {
    const hash = createSha256();
    let [bytes, hasEnded] = [0, false];
    const add = (chunk: Uint8Array | null) => {
      if (hasEnded) return;
      hasEnded = chunk === null;
      bytes += chunk?.length ?? 0;
      if (chunk) hash.update(chunk);
      else resolve({ sha256: hex(hash.digest()), bytes });
    };
    if (stream.destroyed) return resolve(undefined);
    const buffered = peek(stream);
    if (buffered) add(buffered);
    // No public member says that the last byte has been pushed.
    if (Reflect.get(stream, "_readableState")?.ended) return add(null);
    const { push } = stream;
    stream.once("close", () => resolve(undefined)).push = (chunk, encoding) => {
      add(typeof chunk === "string" ? Buffer.from(chunk, encoding) : chunk);
      return push.call(stream, chunk, encoding);
    };
  });
}

/** Returns all that a stream has buffered, and leaves it there. */
function peek(stream: Readable): Buffer | undefined {
  // A read returns one chunk. With only the first, requests that differ in a later one would count as the same.
  const chunks: Buffer[] = [];
  while (stream.readableLength > 0) {
    const chunk: Buffer | null = stream.read();
    if (chunk === null) break;
    chunks.push(chunk);
  }
  const buffered = chunks.length > 1 ? Buffer.concat(chunks) : chunks[0];
  if (!buffered) return undefined;
  stream.unshift(buffered);
  restored.add(stream);
  const forget = () => restored.delete(stream);
  watchEvents(stream, forget, forget);
  return buffered;
}

/** Every way to read a stream emits `data`. A listener would make the stream flow, so `emit` is wrapped instead. */
function watchEvents(req: Readable, onChunk: (chunk: Uint8Array) => void, onEnd: () => void): void {
  const emit = req.emit;
  let hasEnded = false;
  req.emit = (event: string | symbol, ...args: unknown[]) => {
    if (event === "data" && !hasEnded) onChunk(toBytes(args[0] as string | Uint8Array));
    if (event === "end" && !hasEnded) {
      hasEnded = true;
      onEnd();
    }
    return emit.call(req, event, ...args);
  };
}

/**
 * Keeps a request that has arrived completely readable after its caller has hung up. Node.js would discard its body,
 * and the 400 of a body parser would become the stored response. Returns the function that ends this.
 */
function keepReadable(req: IncomingMessage): () => void {
  const { destroy, socket } = req;
  let hangUp: Error | undefined;
  // `on-finished` asks the socket, and the parsers of Express 5 skip a request that it calls finished.
  const pinSocket = () =>
    req.complete && Object.defineProperty(socket, "readable", { configurable: true, value: true });
  if (req.httpVersionMajor === 1) socket?.once?.("end", pinSocket);
  // The caller may have closed its side while the key was reserved.
  if (req.httpVersionMajor === 1 && socket?.readableEnded) pinSocket();
  req.destroy = (error) => {
    if (!req.complete || (error as NodeJS.ErrnoException | undefined)?.code !== "ECONNRESET")
      return destroy.call(req, error);
    hangUp = error;
    pinSocket();
    return req;
  };
  return () => {
    req.destroy = destroy;
    if (req.httpVersionMajor === 1) socket?.off?.("end", pinSocket);
    if (hangUp) req.destroy(hangUp);
  };
}
