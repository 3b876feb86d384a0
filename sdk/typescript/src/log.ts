import { now } from "./platform/clock.js";

const MINUTE_MS = 60_000;
/** Callers choose paths, so the number of endpoints has no limit of its own. */
const MAX_ENDPOINTS = 1024;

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

/** Passes on at most one message a minute for each value of the field `endpoint`. */
export function everyMinute(log: Log): Log {
  /** The oldest first. */
  const loggedAt = new Map<unknown, number>();
  return (message, fields) => {
    for (const [endpoint, at] of loggedAt) {
      if (now() - at < MINUTE_MS) break;
      loggedAt.delete(endpoint);
    }
    if (loggedAt.has(fields.endpoint) || loggedAt.size === MAX_ENDPOINTS) return;
    loggedAt.set(fields.endpoint, now());
    log(message, fields);
  };
}

const onceLogs = new WeakMap<object, Log>();

/** Logs each message once for a client. As a member, it could collide with one of an application's subclass. */
export function warnOnce(client: { log: Log }, ...entry: Parameters<Log>): void {
  const log = onceLogs.get(client) ?? onceEach(client.log);
  onceLogs.set(client, log);
  log(...entry);
}
