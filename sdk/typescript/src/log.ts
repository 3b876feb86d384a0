/** Receives what an operator should look at. The message is constant; fields never have a body or a secret. */
export type Log = (message: string, fields: Record<string, unknown>) => void;

/** Wraps the application's log, so that its exceptions cannot change the outcome of a request. */
export function guardedLog(log: Log | undefined): Log {
  return (message, fields) => {
    try {
      if (log) return log(message, fields);
    } catch {
      // The console gets the message instead.
    }
    console.error(`holdfast: ${message}`, fields);
  };
}

/** Passes each message on only the first time. */
export function onceEach(log: Log): Log {
  const logged = new Set<string>();
  return (message, fields) => {
    if (!logged.has(message)) log(message, fields);
    logged.add(message);
  };
}

const onceLogs = new WeakMap<object, Log>();

/** Logs each message once for a client. As a member, it could collide with one of an application's subclass. */
export function warnOnce(client: { log: Log }, ...entry: Parameters<Log>): void {
  const log = onceLogs.get(client) ?? onceEach(client.log);
  onceLogs.set(client, log);
  log(...entry);
}
