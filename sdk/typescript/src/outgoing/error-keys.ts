// Finds the key of a call from the error that has ended it. An aborted call has to throw the reason of its signal, which
// belongs to the application and may end many calls, so the key is kept beside that object.

/** Errors of other libraries wrap a few times at most, and a chain of causes may be a circle. */
const MAX_CAUSES = 8;

/** `undefined` for an error that has ended several calls: with the key of another call, a retry would be its replay. */
const keys = new WeakMap<object, string | undefined>();
/** The calls in progress that have a signal. */
const abortable = new Set<{ signal: AbortSignal; key: string }>();

/**
 * Returns the `Idempotency-Key` of the call that has ended with this error or one of its causes: a `NoResponseError`,
 * or the reason of an aborted signal. `undefined` if the reason is no object, or has ended several calls.
 */
export function keyOfError(error: unknown): string | undefined {
  let cause = error;
  for (let depth = 0; depth < MAX_CAUSES && isObject(cause); depth++) {
    if (keys.has(cause)) return keys.get(cause);
    cause = (cause as Error).cause;
  }
  return undefined;
}

/** Records the key of a call that `error` ends. */
export function setKeyOfError(error: object, key: string | undefined): void {
  keys.set(error, keys.has(error) && keys.get(error) !== key ? undefined : key);
}

/** Runs a call, and records its key if `signal` ends it. */
export async function withKeyOnAbort<T>(signal: AbortSignal, key: string, call: () => Promise<T>): Promise<T> {
  const entry = { signal, key };
  abortable.add(entry);
  try {
    return await call();
  } catch (error) {
    if (error !== signal.reason || !isObject(error)) throw error;
    // The caller may read the key before the other calls have noticed the abort.
    const isShared =
      !keys.has(error) && [...abortable].some((other) => other.signal.reason === error && other.key !== key);
    setKeyOfError(error, isShared ? undefined : key);
    throw error;
  } finally {
    abortable.delete(entry);
  }
}

function isObject(value: unknown): value is object {
  return typeof value === "object" && value !== null;
}
