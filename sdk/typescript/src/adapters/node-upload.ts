// Watches how an application reads the rest of a request of Node.js. It reads nothing, and changes no event.

import type { IncomingMessage } from "node:http";
import type { Readable } from "node:stream";
import type { Upload } from "../middleware/exchange.js";

export class NodeUpload implements Upload {
  hasFailed = false;
  readonly #req: IncomingMessage;
  /** The last read has found too few bytes, and none have come since. */
  #isDry = false;
  #isCut = false;

  constructor(req: IncomingMessage & { stream?: Readable }) {
    this.#req = req;
    const { read, push, socket } = req;
    req.push = (chunk, encoding) => {
      this.#isDry = false;
      return push.call(req, chunk, encoding);
    };
    req.read = (size) => {
      // A stream fills its own buffer with reads of no bytes.
      if (size === 0) return read.call(req, size);
      this.#noteRead();
      const chunk = read.call(req, size);
      this.#isDry = chunk === null;
      return chunk;
    };
    // HTTP/2 ends a body that was cut like a whole one, so this event is the only sign that both versions give.
    req.prependOnceListener("aborted", () => {
      if (req.stream ? req.stream.readableEnded : req.complete) return;
      // With its connection open, the application has ended the request: it has read enough, or waited too long.
      const isOwn = !req.stream && !socket.destroyed;
      this.hasFailed = this.#isWaiting() || (!isOwn && req.listenerCount("data") + req.listenerCount("readable") > 0);
      if (!isOwn) this.#watchLateReads(req.stream ? [] : [req, socket]);
    });
  }

  #isWaiting(): boolean {
    const req = this.#req;
    if (req.readableEnded || (req.complete && !req.aborted)) return false;
    return req.readableFlowing ? req.readableLength === 0 : this.#isDry && req.listenerCount("readable") > 0;
  }

  #noteRead(): void {
    this.hasFailed ||= this.#isCut;
  }

  /** The parsers of Express only ask whether the request or its socket is `readable`, and then skip the body or fail. */
  #watchLateReads(streams: Readable[]): void {
    this.#isCut = true;
    this.#req.on("newListener", (event) => (event === "data" || event === "readable") && this.#noteRead());
    for (const stream of streams) {
      const get = () => {
        this.#noteRead();
        return false;
      };
      Object.defineProperty(stream, "readable", { configurable: true, get, set() {} });
    }
  }
}
