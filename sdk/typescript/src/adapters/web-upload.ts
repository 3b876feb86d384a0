// Watches how an application reads the rest of a `Request`. It reads nothing ahead, and the request stays the same
// object: frameworks have subclasses, and applications keep data by its identity.

import type { Upload } from "../middleware/exchange.js";
import { IS_NODE } from "../platform/builtins.js";
import { hex } from "../platform/bytes.js";
import { createSha256 } from "../platform/sha256.js";

const WHOLE_READS = ["arrayBuffer", "blob", "bytes", "formData", "json", "text"];

/** Some versions of Node.js cancel the body of a request when its clone is collected, so the clone lives as long. */
const clones = new WeakMap<Request, Request[]>();

export function cloneOf(request: Request): Request {
  const clone = request.clone();
  clones.set(request, [...(clones.get(request) ?? []), clone]);
  return clone;
}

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
    if (!IS_NODE) {
      this.#watchWholeReads(request);
      return;
    }
    // A request has no setter for its body, but `clone` replaces that with the first result of `tee`. So every way to
    // read it passes the watched stream, also `fetch(request)`.
    body.tee = () => [this.#watched(body, request), new ReadableStream()];
    const unused = cloneOf(request).body;
    // If a version of Node.js clones in another way, a copy that stayed open would buffer the whole upload.
    unused?.cancel().catch(() => {});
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

  #watched(body: ReadableStream<Uint8Array>, request: Request): ReadableStream<Uint8Array<ArrayBuffer>> {
    const type = isByteStream(body) ? { type: "bytes" } : {};
    const reader = body.getReader();
    const hash = createSha256();
    let bytes = 0;
    const pull = async (controller: ReadableByteStreamController) => {
      const { done, value } = await reader.read().catch((error) => {
        this.hasFailed = true;
        throw error;
      });
      if (!done) {
        hash.update(value);
        bytes += value.length;
        return controller.enqueue(value as Uint8Array<ArrayBuffer>);
      }
      if (mayBeCut(request, bytes)) this.hasFailed ||= request.headers.has("content-length");
      else this.sha256 = hex(hash.digest());
      controller.close();
      controller.byobRequest?.respond(0);
    };
    const cancel = (reason: unknown) => reader.cancel(reason);
    return new ReadableStream({ ...type, pull, cancel } as UnderlyingByteSource, { highWaterMark: 0 });
  }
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
