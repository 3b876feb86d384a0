// A `Request` and its `Response`, for Hono and other handlers of that form.

import type { HeaderLines } from "../client/types.js";
import { attachExecution, type Execution, runInScope } from "../execution.js";
import { withoutCookies } from "../http/cookies.js";
import { type Marks, valuesOf, withMarks } from "../http/headers.js";
import { MAX_BODY_BYTES } from "../http/rules.js";
import { toResponse, type WholeResponse } from "../http/stored-response.js";
import type { BodyEnd, Exchange, HeldResponse, Sink, TapEnd, Upload } from "../middleware/exchange.js";
import { concat, hex, toBytes } from "../platform/bytes.js";
import { sha256 } from "../platform/sha256.js";
import { sleep } from "../platform/timers.js";
import { digestOf, WebUpload } from "./web-upload.js";

/** What differs between frameworks. */
export interface WebFramework<Subject> {
  request: Subject;
  raw: Request;
  rightOrder: string;
  /** Calls the rest of the application. `earlier` are the response headers that were set before the middleware. */
  next(): Promise<{ response: Response; isFromError?: boolean; thrown?: unknown; earlier?: Headers }>;
  /** Returns the body from the framework's copy, if earlier middleware has read it and there is one. */
  keptBody?: (() => Promise<ArrayBuffer>) | undefined;
  /** That copy is a parsed value, as in early versions of Hono 4. */
  isKeptParsed?: boolean;
  /** Whether earlier middleware has answered without waiting for the application. */
  isAnswered?(): boolean;
  authenticatedCaller?(): string | undefined;
}

export class WebExchange<Subject extends object> implements Exchange<Subject> {
  readonly request: Subject;
  readonly method: string;
  readonly host: string;
  readonly target: string;
  hasThrown = false;
  readonly headers: HeaderLines;
  readonly rightOrder: string;
  /** The response for the caller, or the exception of the application. `isOwn`: it is not the application's. */
  readonly result = Promise.withResolvers<{ response: Response; isOwn?: boolean } | Promise<never>>();
  readonly #framework: WebFramework<Subject>;
  #held: HeldWebResponse | undefined;
  exception: unknown;

  constructor(framework: WebFramework<Subject>) {
    const { raw } = framework;
    this.#framework = framework;
    this.request = framework.request;
    this.method = raw.method;
    this.host = raw.headers.get("host") ?? raw.url.split("/")[2] ?? "";
    this.target = raw.url.replace(/^[a-z]+:\/\/[^/]*|#.*$/gi, "");
    this.headers = [...raw.headers];
    this.rightOrder = framework.rightOrder;
    // Some servers make the signal at its first use, and abort only one that exists.
    this.isCallerGone();
    // The adapter may have failed itself, and not wait for the result.
    this.result.promise.catch(() => {});
  }

  authenticatedCaller(): string | undefined {
    return this.#framework.authenticatedCaller?.();
  }

  isBodyConsumed(): boolean {
    const { raw, keptBody } = this.#framework;
    return !keptBody && (raw.bodyUsed || raw.body?.locked === true);
  }

  isBodyRebuilt(): boolean {
    return this.#framework.isKeptParsed === true;
  }

  isCallerGone(): boolean {
    return this.#framework.raw.signal.aborted || this.#framework.isAnswered?.() === true;
  }

  async tapBody(sink: Sink): Promise<TapEnd> {
    const { raw, keptBody } = this.#framework;
    if (keptBody) return sink(new Uint8Array(await keptBody()).subarray(0, MAX_BODY_BYTES + 1)) ? "ended" : "stopped";
    if (!raw.body) return "ended";
    const reader = (raw.clone().body as ReadableStream<Uint8Array>).getReader();
    try {
      for (let read = await reader.read(); !read.done; read = await reader.read()) {
        if (sink(read.value)) continue;
        // The promise waits for the other copy of the body.
        reader.cancel().catch(() => {});
        return "stopped";
      }
      return "ended";
    } catch {
      return "broken";
    }
  }

  watchUpload(): Upload {
    const { raw, keptBody } = this.#framework;
    if (!keptBody) return new WebUpload(raw);
    const upload = { hasFailed: false };
    void this.digestBody().then((digest) => Object.assign(upload, { sha256: digest }));
    return upload;
  }

  async digestBody(): Promise<string | undefined> {
    const { raw, keptBody } = this.#framework;
    // `tapBody` has read that copy, so it cannot fail.
    return keptBody ? hex(sha256(new Uint8Array(await keptBody()))) : digestOf(raw);
  }

  pass(): void {
    this.#framework.next().then(this.result.resolve, (error) => this.fail(error));
  }

  async execute(execution: Execution | undefined): Promise<HeldResponse | undefined> {
    attachExecution(execution, this.request, this.#framework.raw);
    const { signal } = this.#framework.raw;
    try {
      const answer = await runInScope(execution && { execution }, () => this.#framework.next());
      const { response, isFromError = false, thrown, earlier } = answer;
      const send = (marked: Response) => this.result.resolve({ response: marked });
      this.#held = new HeldWebResponse(response, { isFromError, thrown, earlier, send, signal });
    } catch (error) {
      this.exception = error;
      // The framework gets the exception unchanged, once the response that it will make of it is stored.
      const reading = responseOfThrown(error);
      if (!execution) this.rethrow();
      const response = await reading;
      const surroundings = { isFromError: false, thrown: undefined, earlier: undefined, signal };
      this.#held = response && new HeldWebResponse(response, { ...surroundings, send: () => this.rethrow() });
      // A handler that was cancelled with its request has not failed.
      this.hasThrown = !response && !(signal.aborted && error === signal.reason);
    }
    return this.#held;
  }

  rethrow(): void {
    this.fail(this.exception);
  }

  async respond(response: WholeResponse): Promise<void> {
    try {
      this.#held?.cancel();
      // A server may give even an empty body a type.
      const body = response.body.length > 0 ? response.body : null;
      this.result.resolve({ response: toResponse(response, body), isOwn: true });
    } catch (error) {
      this.fail(error);
    }
  }

  fail(error: unknown): void {
    const failure = Promise.reject(error);
    // The caller may have a response already.
    failure.catch(() => {});
    this.result.resolve(failure);
  }
}

interface Surroundings {
  isFromError: boolean;
  thrown: unknown;
  earlier: Headers | undefined;
  signal: AbortSignal;
  send(response: Response): void;
}

class HeldWebResponse implements HeldResponse {
  readonly status: number;
  readonly headers: HeaderLines;
  readonly isFromError: boolean;
  readonly thrown: unknown;
  readonly #bodyEnd = Promise.withResolvers<BodyEnd>();
  readonly bodyEnd = this.#bodyEnd.promise;
  readonly #response: Response;
  readonly #surroundings: Surroundings;
  #reader: ReadableStreamDefaultReader<Uint8Array> | undefined;
  /** What the tap has read, and its read that is still open. */
  #chunks: Uint8Array[] = [];
  #reading: Promise<ReadableStreamReadResult<Uint8Array>> | undefined;
  #isWhole = false;
  #isForwarded = false;

  constructor(response: Response, surroundings: Surroundings) {
    this.status = response.status;
    const own = [...response.headers].filter(([name, value]) => surroundings.earlier?.get(name) !== value);
    this.headers = withoutCookies(own, valuesOf([...(surroundings.earlier ?? [])], "set-cookie"));
    this.isFromError = surroundings.isFromError;
    this.thrown = surroundings.thrown;
    this.#response = response;
    this.#surroundings = surroundings;
  }

  trailers(): HeaderLines {
    return [];
  }

  async tapBody(sink: Sink): Promise<TapEnd> {
    try {
      for (;;) {
        this.#reading = this.#read();
        const { done, value } = await this.#reading;
        if (this.#isForwarded) return "stopped";
        this.#isWhole = done;
        if (done) return "ended";
        this.#reading = undefined;
        this.#chunks.push(value);
        if (!sink(value)) return "stopped";
      }
    } catch {
      return "broken";
    }
  }

  async forward(marks: Marks, observer?: (chunk: Uint8Array) => void): Promise<void> {
    try {
      this.#bodyEnd.resolve(await this.#forwardCopy(marks, observer));
    } finally {
      // If no copy was sent, the server gets the response as without the middleware.
      this.#surroundings.send(this.#response);
    }
  }

  cancel(reason?: unknown): void {
    this.#isForwarded = true;
    (this.#reader ?? this.#response.body)?.cancel(reason).catch(() => {});
  }

  async #forwardCopy(marks: Marks, observer: ((chunk: Uint8Array) => void) | undefined): Promise<BodyEnd> {
    const response = this.#response;
    const { send } = this.#surroundings;
    this.#isForwarded = true;
    // An upgrade cannot be copied, nor a body that something else has read. An observed response need not be.
    const isTaken = !this.#reader && response.bodyUsed;
    if (this.status < 200 || isTaken || Object.keys(marks).length === 0) return "broken";
    const head = {
      status: this.status,
      statusText: response.statusText,
      headers: withMarks([...response.headers], marks),
    };
    if (this.#isWhole || !response.body) {
      send(toResponse(head, response.body && concat(this.#chunks)));
      return "ended";
    }
    const ended = Promise.withResolvers<BodyEnd>();
    send(toResponse(head, this.#stream(observer, ended.resolve)));
    return ended.promise;
  }

  async #read(): Promise<ReadableStreamReadResult<Uint8Array>> {
    this.#reader ??= this.#response.body?.getReader();
    const read = (await this.#reader?.read()) ?? { done: true, value: undefined };
    // Servers on Node.js also send the chunks of a stream that are texts.
    return read.done ? read : { done: false, value: toBytes(read.value) };
  }

  /** The body from its beginning. A server need not read or cancel a body whose caller has gone, so this does. */
  #stream(
    observer: ((chunk: Uint8Array) => void) | undefined,
    end: (how: BodyEnd) => void,
  ): ReadableStream<Uint8Array> {
    const cancel = (reason?: unknown) => {
      end("dropped");
      this.cancel(reason);
    };
    const { signal } = this.#surroundings;
    if (signal.aborted) cancel();
    else signal.addEventListener("abort", () => cancel(), { once: true });
    let hasBegun = false;
    const pull = async (controller: ReadableStreamDefaultController<Uint8Array>) => {
      try {
        let chunk = this.#chunks.length > 0 ? concat(this.#chunks.splice(0)) : undefined;
        if (!chunk) {
          const reading = this.#reading ?? this.#read();
          this.#reading = undefined;
          chunk = (await reading).value;
        }
        hasBegun = true;
        if (chunk) observer?.(chunk);
        else end("ended");
        return chunk ? controller.enqueue(chunk) : controller.close();
      } catch (error) {
        end("broken");
        // The server writes what it has read before it gets the error, so the caller has the partial body.
        if (hasBegun) await sleep(0);
        throw error;
      }
    };
    return new ReadableStream({ pull, cancel }, { highWaterMark: 0 });
  }
}

/** React Router throws a `Response`, and Next.js 14 a digest. A response with a URL is that of a failed `fetch`. */
async function responseOfThrown(thrown: unknown): Promise<Response | undefined> {
  if ((thrown as { digest?: unknown } | undefined)?.digest === "NEXT_NOT_FOUND")
    return new Response(null, { status: 404 });
  if (!(thrown instanceof Response) || thrown.url !== "") return undefined;
  try {
    const head = { status: thrown.status, headers: [...thrown.headers] };
    return toResponse(head, thrown.body && new Uint8Array(await thrown.clone().arrayBuffer()));
  } catch {
    // Its body is used or broken, so the framework cannot send it either.
    return undefined;
  }
}
