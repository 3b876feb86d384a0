// Recognizes a failure to connect that is due to this process or its machine, and so says nothing about the store.

import { builtin, IS_BUN, IS_NODE } from "../platform/builtins.js";
import { afterRealTime } from "../platform/timers.js";
import { CERTIFICATE_REFUSED } from "./errors.js";

/** Deno has no codes, and names the shortage in its message. */
const SHORTAGE = /\b(EMFILE|ENFILE|ENOMEM|ENOBUFS|ERR_NOT_ENCRYPTED)\b|Too many open files|No buffer space/;
/** In the words of Node.js, Bun and Deno. */
const REFUSAL = /ECONNREFUSED|Connection ?refused/i;
/** A cause may lead back to its error. */
const MAX_DEPTH = 4;

interface SystemError {
  code?: unknown;
  message?: unknown;
  address?: unknown;
  cause?: unknown;
  errors?: unknown;
}

export function isOwnError(error: unknown): boolean {
  const causes = causesOf(error, MAX_DEPTH);
  const isOwn = ({ code, message, address }: SystemError) =>
    SHORTAGE.test(`${code} ${message}`) ||
    CERTIFICATE_REFUSED.test(`${code}`) ||
    // No port is free. But so does a connection to an IPv6 address end on a machine without IPv6.
    (code === "EADDRNOTAVAIL" && !`${address}`.includes(":"));
  if (causes.some(isOwn)) return true;
  // Without a free file, a resolver reports an unknown name, and Bun a connection that has failed.
  return causes.length > 0 && !causes.some(({ code }) => code === "ECONNREFUSED") && lacksFiles();
}

/** Whether nothing listens at the address, as when the node's process is dead. */
export function isRefusedConnection(error: unknown): boolean {
  return causesOf(error, MAX_DEPTH).some(({ code, message }) => REFUSAL.test(`${code} ${message}`));
}

/**
 * Gives the thread pool of Node.js a trivial job, and returns a test of whether that is still waiting, after `graceMs`
 * or more. Names are resolved in that pool, so an application that fills it makes a healthy store look silent. A name
 * server that is down does not delay the job, because lookups get only half of the threads.
 */
export function watchThreadPool(graceMs: number): () => boolean {
  const crypto = IS_NODE ? builtin("node:crypto") : undefined;
  if (!crypto) return () => false;
  let [isDue, isDone] = [false, false];
  const expire = () => {
    isDue = true;
  };
  const cancelTimer = afterRealTime(graceMs, expire, { keepsAlive: false });
  crypto.randomFill(new Uint8Array(1), () => {
    isDone = true;
    cancelTimer();
  });
  return () => isDue && !isDone;
}

function causesOf(error: unknown, depth: number): SystemError[] {
  if (typeof error !== "object" || error === null || depth === 0) return [];
  const { cause, errors } = error as SystemError;
  return [error, ...[cause, errors].flat().flatMap((inner) => causesOf(inner, depth - 1))];
}

function lacksFiles(): boolean {
  // Deno would ask its user for the permission.
  const [fs, os] = IS_NODE || IS_BUN ? [builtin("node:fs"), builtin("node:os")] : [];
  try {
    if (fs && os) fs.closeSync(fs.openSync(os.devNull, "r"));
    return false;
  } catch (error) {
    return SHORTAGE.test(`${(error as SystemError).code}`);
  }
}
