// The modules of Node.js, where there are any. They are looked up at run time, so that one build loads in browsers,
// workers and bundlers too.

interface Builtins {
  "node:async_hooks": typeof import("node:async_hooks");
  "node:crypto": typeof import("node:crypto");
  "node:fs": typeof import("node:fs");
  "node:http": typeof import("node:http");
  "node:net": typeof import("node:net");
  "node:os": typeof import("node:os");
  "node:timers": typeof import("node:timers");
  "node:tls": typeof import("node:tls");
}

/** Whether this is Node.js itself. Other runtimes imitate its modules, but their `fetch` is the better transport. */
export const IS_NODE =
  globalThis.process?.release?.name === "node" && (globalThis.navigator?.userAgent ?? "Node.js").startsWith("Node.js");

export const IS_BUN = globalThis.process?.versions?.bun !== undefined;

/** Returns a module of Node.js, or `undefined` in a runtime without it. */
export function builtin<Name extends keyof Builtins>(name: Name): Builtins[Name] | undefined {
  return globalThis.process?.getBuiltinModule?.(name) as Builtins[Name] | undefined;
}

/** Returns the module of Node.js that an option needs. */
export function requiredBuiltin<Name extends keyof Builtins>(name: Name, option: string): Builtins[Name] {
  const module = builtin(name);
  if (module === undefined) throw new TypeError(`${option} needs ${name}: use Node.js 26 or later, or omit it`);
  return module;
}
