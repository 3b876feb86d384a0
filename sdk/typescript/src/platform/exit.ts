// The end of a process, where the runtime announces it.

import { IS_NODE } from "./builtins.js";

/** Node.js warns of more than ten listeners, so all callbacks share one. */
const callbacks = new Set<() => void>();

/** Calls `callback` whenever Node.js has nothing left to do. Returns the function that cancels this. */
export function beforeExit(callback: () => void): () => void {
  if (!IS_NODE) return () => {};
  if (callbacks.size === 0) process.on("beforeExit", callAll);
  callbacks.add(callback);
  return () => {
    callbacks.delete(callback);
    if (callbacks.size === 0) process.off("beforeExit", callAll);
  };
}

function callAll(): void {
  for (const callback of callbacks) callback();
}
