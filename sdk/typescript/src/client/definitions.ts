// Refuses a second idempotent function under one name: the two would share their keys, and one would be skipped. A hot
// reload also defines a name again, but in the same file and later, and the earlier function is then no longer called.

import { CHANGES_KEYS } from "../http/key-advice.js";
import { IS_NODE } from "../platform/builtins.js";

/** Names may be made at run time. Those beyond this number are not checked. */
const MAX_CHECKED_NAMES = 4096;
/** The frames above that of the application: `callingFile`, `Definitions.add` and `Client.idempotent`. */
const OWN_FRAMES = 3;

interface Definition {
  functionName: string;
  source: string;
  file: string | undefined;
  /** The code that has made it is still running. */
  isFresh: boolean;
}

export class Definitions {
  readonly #current = new Map<string, Definition>();

  /** Throws a `TypeError` if another function has the name. Returns a function that throws it once this one is replaced. */
  add(tenant: string, name: string, effect: { readonly name: string }): () => void {
    const id = JSON.stringify([tenant, name]);
    const earlier = this.#current.get(id);
    const [functionName, source] = [effect.name, `${effect.name} ${effect}`];
    // A closure that is wrapped again has the same source, and is no other function.
    if (earlier ? earlier.source !== source : this.#current.size < MAX_CHECKED_NAMES) {
      const definition = { functionName, source, file: callingFile(), isFresh: true };
      if (earlier && !isReload(earlier, definition)) throw sameName(name);
      this.#current.set(id, definition);
      void Promise.resolve().then(() => Object.assign(definition, { isFresh: false }));
    }
    return () => {
      if ((this.#current.get(id)?.source ?? source) !== source) throw sameName(name);
    };
  }
}

function isReload(earlier: Definition, later: Definition): boolean {
  if (earlier.isFresh || (IS_NODE && process.env.NODE_ENV === "production")) return false;
  return earlier.file === later.file && earlier.functionName === later.functionName;
}

/** Without the position in it, and without the query by which a bundler names a new version. */
function callingFile(): string | undefined {
  const frames = new Error().stack?.split("\n").filter((line) => /:\d+:\d+\)?$/.test(line));
  return frames?.[OWN_FRAMES]?.replace(/^\s*at (.*? \()?|(\?.*)?:\d+:\d+\)?$/g, "");
}

function sameName(name: string): TypeError {
  const problem = `two functions have the name ${name}, so only one of them would run for a key`;
  return new TypeError(`${problem}: rename the newer one. For a function that is in use, a new name ${CHANGES_KEYS}`);
}
