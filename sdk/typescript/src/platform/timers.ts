// Waiting, with limits.

import { builtin, IS_NODE } from "./builtins.js";

/** Fake timers of a user's test replace the global functions, and a call that needs no time would then never be sent. */
const {
  setImmediate,
  clearImmediate,
  setTimeout: setRealTimeout,
  clearTimeout: clearRealTimeout,
} = builtin("node:timers") ?? globalThis;
const LIMIT_STEPS = 4;
/** Timers fire at once if their delay exceeds 31 bits. */
const MAX_DELAY_MS = 2 ** 31 - 1;

/** Calls `callback` after `ms`. Returns the function that cancels it. */
export function after(ms: number, callback: () => void): () => void {
  const timer = setTimeout(callback, Math.min(Math.max(ms, 0), MAX_DELAY_MS));
  return () => clearTimeout(timer);
}

/** Like {@link after}, for a pause that also has to end in a user's test with fake timers. */
export function afterRealTime(ms: number, callback: () => void, { keepsAlive = true } = {}): () => void {
  const timer = setRealTimeout(callback, Math.min(ms, MAX_DELAY_MS));
  if (!keepsAlive) timer.unref?.();
  return () => clearRealTimeout(timer);
}

/** Like {@link after}, but the timer keeps no process alive. */
export function afterUnlessEnded(ms: number, callback: () => void): () => void {
  const timer = setTimeout(callback, Math.min(ms, MAX_DELAY_MS));
  timer.unref?.();
  return () => clearTimeout(timer);
}

/** Calls `callback` when what has arrived on the connections was read. Timers run before that. */
export function afterReads(callback: () => void): () => void {
  if (!IS_NODE) return afterRealTime(0, callback);
  const immediate = setImmediate(callback);
  return () => clearImmediate(immediate);
}

/**
 * Like {@link after}, for the time limit of an exchange. It runs in steps, so an application that blocks the event loop
 * uses up only one of them. Otherwise a request would time out before it was written, or with its response unread.
 */
export function afterLimit(ms: number, callback: () => void, { keepsAlive = true } = {}): () => void {
  return inSteps(keepsAlive ? after : afterUnlessEnded, ms, callback);
}

/** Like {@link afterLimit}, but the fake timers of a user's test neither shorten nor stop it. */
export function afterRealLimit(ms: number, callback: () => void): () => void {
  return inSteps(afterRealTime, ms, callback);
}

function inSteps(timer: typeof after, ms: number, callback: () => void): () => void {
  let cancel: () => void;
  const step = (left: number) => {
    cancel = left > 0 ? timer(ms / LIMIT_STEPS, () => step(left - 1)) : afterReads(callback);
  };
  step(LIMIT_STEPS);
  return () => cancel();
}

/** Resolves after `ms`, or rejects with the reason of `signal`. */
export function sleep(ms: number, signal?: AbortSignal | null): Promise<void> {
  let cancel = () => {};
  const slept = new Promise<void>((resolve) => {
    cancel = after(ms, resolve);
  });
  return abortable(slept, signal).finally(cancel);
}

/** The result of `work`, or `undefined` after `ms`. The work continues either way. */
export function within<T>(ms: number, work: Promise<T>): Promise<T | undefined> {
  return new Promise((resolve, reject) => {
    work.then(resolve, reject).finally(after(ms, () => resolve(undefined)));
  });
}

/** The result of `work` that keeps no process alive itself. Node.js would exit during the wait, also with fake timers. */
export function keepingAlive<T>(work: Promise<T>): Promise<T> {
  return IS_NODE ? work.finally(afterRealTime(MAX_DELAY_MS, () => {})) : work;
}

/** Resolves when `work` has ended, or after `ms`. Unlike with {@link within}, the limit keeps no process alive. */
export function untilGivenUp(ms: number, work: Promise<unknown>): Promise<void> {
  return new Promise((resolve) => {
    const cancel = afterUnlessEnded(ms, resolve);
    const end = () => resolve(cancel());
    work.then(end, end);
  });
}

/** The result of `work`, or the reason of `signal` as an exception. The work continues either way. */
export function abortable<T>(work: Promise<T>, signal?: AbortSignal | null): Promise<T> {
  if (!signal) return work;
  return new Promise((resolve, reject) => {
    const abort = () => reject(signal.reason);
    if (signal.aborted) abort();
    signal.addEventListener("abort", abort, { once: true });
    work.then(resolve, reject).finally(() => signal.removeEventListener("abort", abort));
  });
}
