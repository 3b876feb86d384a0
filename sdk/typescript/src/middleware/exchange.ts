// What the core needs of a framework. An adapter implements it and decides nothing.

import type { HeaderLines } from "../client/types.js";
import type { Execution } from "../execution.js";
import type { Marks } from "../http/headers.js";
import type { WholeResponse } from "../http/stored-response.js";

/** Gets the chunks of a body from its beginning, and returns false when it wants no more. */
export type Sink = (chunk: Uint8Array) => boolean;

/** Why a sink gets no more chunks. */
export type TapEnd = "ended" | "stopped" | "broken";

/** How the body of a response has ended. `dropped`: it was cancelled because its caller has left. */
export type BodyEnd = "ended" | "broken" | "dropped";

/** One request, until its response. The core calls either `pass`, or `respond`, or `execute`. */
export interface Exchange<Request> {
  /** The framework's request, for the callbacks of the application. */
  readonly request: Request;
  readonly method: string;
  /** `Host` or `:authority`, or else empty. */
  readonly host: string;
  /** The path with its query. */
  readonly target: string;
  readonly headers: HeaderLines;
  /** Where the middleware belongs, for the log. */
  readonly rightOrder: string;
  /** The id of the caller that the framework has authenticated, if that is certain. */
  authenticatedCaller(): string | undefined;
  /** Whether something has read the body before, and has kept nothing to compare. */
  isBodyConsumed(): boolean;
  /** Whether `isBodyConsumed` has found only a parsed value, from which the body is written again. */
  isBodyRebuilt(): boolean;
  /** Also if earlier middleware, such as a timeout, has answered before the application was called. */
  isCallerGone(): boolean;
  /** Shows the body to `sink` without consuming it: the application reads all of it, afterwards or at the same time. */
  tapBody(sink: Sink): Promise<TapEnd>;
  /**
   * Shows the body to `onChunk` as the application reads it, and calls `onEnd` if that was all of it. Nothing is read
   * ahead or buffered. Absent where that is not possible.
   */
  watchBody?(onChunk: (chunk: Uint8Array) => void, onEnd: () => void): void;
  /** Call it before `execute`, if `tapBody` has not seen the end of the body. */
  watchUpload(): Upload;
  /** Reads the body in the application's place, and returns its SHA-256; `undefined` if it breaks off. */
  digestBody(): Promise<string | undefined>;
  /** Calls the application, and leaves the response to it. */
  pass(): void;
  /** Calls the application at once, and holds its response back. `undefined` if it failed without one. */
  execute(execution: Execution | undefined): Promise<HeldResponse | undefined>;
  /** `execute` has no response because the application threw. With an execution, the exception waits for `rethrow`. */
  readonly hasThrown?: boolean;
  readonly exception?: unknown;
  rethrow?(): void;
  /** Resolves when no handler is known to run any more. */
  handlersEnded?(): Promise<void>;
  /** The work of a handler that is known to run on after the held response. Absent where that cannot be known. */
  runningWork?(): Promise<RunningWork | undefined>;
  /** Sends a response in place of the application's. Resolves when it has left, or the caller has. */
  respond(response: WholeResponse): Promise<void>;
}

/** The part of a request's body that is still arriving when the application is called. */
export interface Upload {
  /** The body has broken off, and the application was reading it or has tried since. */
  readonly hasFailed: boolean;
  /** The digest of the body in hex, once all of it has arrived. */
  readonly sha256?: string | undefined;
}

/** A handler that goes on after the response, which may be that of a timeout. */
export interface RunningWork {
  /** The response seems to be that of timeout middleware. */
  isTimeout: boolean;
  /** Resolves when the handler has ended. Absent if that cannot be seen. */
  ended: Promise<void> | undefined;
  /** Resolves when the handler has responded too: with that response, if it can be stored. Call it once. */
  late(): Promise<WholeResponse | undefined>;
}

/** A response of the application that the caller does not have yet. */
export interface HeldResponse {
  readonly status: number;
  /** Without those that were set before the middleware: they are set again for a replay. */
  readonly headers: HeaderLines;
  /** The application threw, and the framework made this response of the error. */
  readonly isFromError: boolean;
  /** What the application threw before this response, also if its way to the error handler was not seen. */
  readonly thrown?: unknown;
  /** Calls `listener` if the application has thrown after the end of this response, or when it does. */
  onLateFailure?(listener: () => void): void;
  /** Calls `listener` if earlier middleware adds a cookie during `forward`, too late for `headers`. */
  onLateCookie?(listener: () => void): void;
  /** Resolves when the application has ended the body or given it up, which may be long after its caller has left. */
  readonly bodyEnd: Promise<BodyEnd>;
  /** The trailers, once the body has ended. */
  trailers(): HeaderLines;
  /** Shows the body to `sink` without consuming it. */
  tapBody(sink: Sink): Promise<TapEnd>;
  /**
   * Sends it with `marks`, the rest of its body as it comes, and shows the whole body to `observer`. Resolves when it
   * has left, or the caller has.
   */
  forward(marks: Marks, observer?: (chunk: Uint8Array) => void): Promise<void>;
}
