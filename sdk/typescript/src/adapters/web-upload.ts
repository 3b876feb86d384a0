// Watches how an application reads the rest of a `Request`. It reads nothing ahead, and the request stays the same
// object: frameworks have subclasses, and applications keep data by its identity.

import type { Upload } from "../middleware/exchange.js";
import { IS_NODE } from "../platform/builtins.js";
import { hex } from "../platform/bytes.js";
import { createSha256 } from "../platform/sha256.js";

type BodyStream = ReadableStream<Uint8Array<ArrayBuffer>>;

const WHOLE_READS = ["arrayBuffer", "blob", "bytes", "formData", "json", "text"];
/** The methods that the `Request` of Node.js calls on its own stream, for `text()`, `fetch(request)` and the like. */
const INNER_READS = ["getReader", "pipeThrough"] as const;

/** Reads the body of a request, and returns its SHA-256; `undefined` if it breaks off. */
export async function digestOf(request: Request): Promise<string | undefined> {
  const [hash, reader] = [createSha256(), request.body?.getReader()];
  let bytes = 0;
  try {
    for (let read = await reader?.read(); read && !read.done; read = await reader?.read()) {
      hash.update(read.value);
      bytes += read.value.length;
    }
  } catch {
    return undefined;
  }
  return mayBeCut(request, bytes) ? undefined : hex(hash.digest());
}

export class WebUpload implements Upload {
  hasFailed = false;
  sha256: string | undefined;

  constructor(request: Request) {
    const { body } = request;
    if (!body || body.locked) return;
    if (IS_NODE) this.#watchStream(request);
    else this.#watchWholeReads(request);
  }

  /** A request has no setter for its body, so its own stream is redirected to the watched one. */
  #watchStream(request: Request): void {
    const original = Object.create(Object.getPrototypeOf(request), Object.getOwnPropertyDescriptors(request));
    const streams = new WeakMap<BodyStream, BodyStream>();
    const bodyOf = (self: Request) => {
      const source: BodyStream = Reflect.get(original, "body", self);
      return streams.getOrInsertComputed(source, () => redirect(source, this.#watched(source, request)));
    };
    // A clone gives both requests new streams, and the application may read either.
    const cloneOf = (self: Request) => {
      const clone: Request = original.clone.call(self);
      bodyOf(self);
      this.#watchStream(clone);
      return clone;
    };
    // Next.js passes a proxy, and calls these members with the request behind it. Only that has the private fields.
    Object.defineProperties(request, {
      body: {
        configurable: true,
        get() {
          return bodyOf(this);
        },
      },
      clone: {
        configurable: true,
        writable: true,
        value() {
          return cloneOf(this);
        },
      },
    });
    // The first use redirects the stream.
    void request.body;
  }

  /** Other runtimes have native bodies, which a stream of this class would deprive of their known length. */
  #watchWholeReads(request: Request): void {
    for (const name of WHOLE_READS) {
      const read = Reflect.get(request, name) as (() => Promise<unknown>) | undefined;
      const rethrow = (error: unknown) => {
        // While the caller is there, the error is that of a malformed body.
        this.hasFailed ||= request.signal.aborted && !(error instanceof SyntaxError);
        throw error;
      };
      if (read)
        Object.defineProperty(request, name, { configurable: true, value: () => read.call(request).catch(rethrow) });
    }
  }

  #watched(body: BodyStream, request: Request): BodyStream {
    const type = isByteStream(body) ? { type: "bytes" } : {};
    // Until the first read the body stays unlocked, so that the request can be cloned. Its `getReader` is redirected.
    let reader: ReadableStreamDefaultReader<Uint8Array<ArrayBuffer>> | undefined;
    const open = () => (reader ??= new ReadableStreamDefaultReader(body));
    const hash = createSha256();
    let bytes = 0;
    const pull = async (controller: ReadableByteStreamController) => {
      const { done, value } = await open()
        .read()
        .catch((error) => {
          this.hasFailed = true;
          throw error;
        });
      if (!done) {
        hash.update(value);
        bytes += value.length;
        return controller.enqueue(value);
      }
      if (mayBeCut(request, bytes)) this.hasFailed ||= request.headers.has("content-length");
      else this.sha256 = hex(hash.digest());
      controller.close();
      controller.byobRequest?.respond(0);
    };
    const cancel = (reason: unknown) => open().cancel(reason);
    return new ReadableStream({ ...type, pull, cancel } as UnderlyingByteSource, { highWaterMark: 0 });
  }
}

/** Makes the request that owns `source` read `watched` in its place. Returns `watched`. */
function redirect(source: BodyStream, watched: BodyStream): BodyStream {
  for (const name of INNER_READS) {
    const value = (...args: unknown[]) => Reflect.apply(watched[name], watched, args);
    Object.defineProperty(source, name, { configurable: true, value });
  }
  Object.defineProperty(source, "locked", { configurable: true, get: () => watched.locked });
  return watched;
}

/** A server may end the body of a caller who has gone like a whole one. */
function mayBeCut({ headers, signal }: Request, bytes: number): boolean {
  return signal.aborted && bytes < Number(headers.get("content-length") ?? Number.POSITIVE_INFINITY);
}

/** Only such a stream can be read into a buffer of the application. */
function isByteStream(stream: ReadableStream): boolean {
  try {
    stream.getReader({ mode: "byob" }).releaseLock();
    return true;
  } catch {
    return false;
  }
}
