// One HTTP exchange with one node, and its implementation over `fetch`.

import { concat, fromUtf8 } from "../platform/bytes.js";
import { afterLimit } from "../platform/timers.js";
import { connectionFailure, type SendFailure, timeoutFailure } from "./errors.js";
import type { Message } from "./wire.js";

/** Bytes of a response: a page of conflicts with their envelopes is the largest. */
export const MAX_RESPONSE_BYTES = 64 * 1024 * 1024;
/** An idle connection is closed before a NAT may forget it, and before a node that has room would close it. */
export const IDLE_MS = 30_000;

/** What a send uses of an `AbortSignal`. Creating a real one for each send would be a large part of its cost. */
export interface SendSignal {
  readonly aborted: boolean;
  addEventListener(type: "abort", listener: () => void): void;
  removeEventListener(type: "abort", listener: () => void): void;
}

export interface WireRequest {
  origin: string;
  path: string;
  headers: Record<string, string>;
  /** JSON. Without it the method is GET. */
  body: string | undefined;
  limitMs: number;
  /** The node may hold the call back, so it must not occupy a connection that completions need. */
  mayWait: boolean;
  /** It must not wait behind calls for a connection, because a busy node would then look silent. */
  isQuestion?: boolean | undefined;
  /** It is to go on a new connection, if the transport can choose that. */
  isLook?: boolean | undefined;
  /** It is to keep no process alive, if the transport can choose that. Whoever waits for it has to. */
  isBackground?: boolean | undefined;
  signal: SendSignal | undefined;
}

export interface WireResponse {
  status: number;
  header(name: string): string | undefined;
  text: string;
  /** When the request was written, if the transport knows that. */
  sentAt?: number;
  /** Must be called after a look. */
  endLook?: ((fate: FateOfLook) => void) | undefined;
}

/** What becomes of the connection of a look: it is closed, joins the others to its address, or replaces them. */
export type FateOfLook = "closes" | "joins" | "replaces";

export interface Received {
  status: number;
  message: Message;
  header(name: string): string | undefined;
  /** A time just before the send that was answered was written. */
  sentAt: number;
}

/** A response whose body has not been checked. */
export type RawAnswer = Omit<Received, "message"> & { message: unknown };

export interface Transport {
  /** Never rejects, and ends within the limit of the request or when its signal aborts. */
  send(request: WireRequest): Promise<WireResponse | SendFailure>;
  close(): void;
}

/** Codes of `fetch` in Node.js and Bun for a connection that was never opened, or a certificate that is not trusted. */
const NOT_CONNECTED =
  /^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN|UND_ERR_CONNECT_TIMEOUT|ConnectionRefused)$|CERT|UNABLE_TO_VERIFY/;

/** Sends with `fetch`. Where its error does not say whether the request left, the failure is indefinite. */
export function fetchTransport(fetcher: typeof fetch): Transport {
  return {
    async send({ origin, path, headers, body, limitMs, signal }) {
      const controller = new AbortController();
      const abort = () => controller.abort();
      const cancelTimer = afterLimit(limitMs, abort);
      signal?.addEventListener("abort", abort);
      try {
        const method = body === undefined ? "GET" : "POST";
        const init = { method, headers, body: body ?? null, redirect: "manual", signal: controller.signal } as const;
        const response = await fetcher(origin + path, init);
        const header = (name: string) => response.headers.get(name) ?? undefined;
        return { status: response.status, header, text: await limitedText(response) };
      } catch (error) {
        if (controller.signal.aborted) return timeoutFailure(origin, limitMs, false);
        const { code, cause } = (error ?? {}) as { code?: unknown; cause?: { code?: unknown } };
        const isUnsent = NOT_CONNECTED.test(String(cause?.code ?? code));
        return connectionFailure(isUnsent ? "unreachable" : "connection-lost", isUnsent, `${origin}: ${error}`, error);
      } finally {
        cancelTimer();
        signal?.removeEventListener("abort", abort);
      }
    },
    close() {},
  };
}

async function limitedText({ body }: Response): Promise<string> {
  if (!body) return "";
  const reader = body.getReader();
  const chunks: Uint8Array[] = [];
  for (let bytes = 0; bytes <= MAX_RESPONSE_BYTES;) {
    const { done, value } = await reader.read();
    if (done) return fromUtf8(concat(chunks));
    chunks.push(value);
    bytes += value.length;
  }
  await reader.cancel();
  throw new RangeError(`the response has more than ${MAX_RESPONSE_BYTES} bytes`);
}
