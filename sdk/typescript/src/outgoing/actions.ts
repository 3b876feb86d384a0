// Keeps an action of a user, with its key, from before its first send until its outcome is shown. A key in memory is
// lost with a reload, and the user who then presses Pay again pays twice. Sending is left to the application.

import { checkAtLeast } from "../retry.js";
import { newKey } from "./fetch.js";

/** Pages have stored their actions under these names, so they never change. */
const DATABASE = "pending-actions";
const OBJECT_STORE = "actions";
const ITEM_PREFIX = "holdfast-action:";
/** Less than a day, which is the retention at Stripe and of the severity `medium`. */
const MAX_AGE_MS = 23 * 3_600_000;

/** What every send of an action has to repeat. */
export interface Action {
  key: string;
  body: string;
  /** When it was begun, as `Date.now()`. */
  createdAt: number;
}

/**
 * A store of texts, such as `AsyncStorage` of React Native. A write has to be on disk when it returns or resolves, and
 * has to throw or reject if it fails. Only one process may use it.
 */
export interface ActionStorage {
  getItem(name: string): string | null | undefined | Promise<string | null | undefined>;
  setItem(name: string, value: string): unknown;
  removeItem(name: string): unknown;
}

/** An action is too old to be sent: the service may have forgotten its key, and would execute it as a new one. */
export class ActionExpiredError extends Error {
  override readonly name = "ActionExpiredError";

  constructor(readonly action: Action) {
    super("the pending action is too old to be sent again: let the user check its result, then end it");
  }
}

/**
 * The pending actions of a device, by their names. Every method rejects if the storage fails: send nothing then. `begin`
 * and `pending` reject with an {@link ActionExpiredError} while the pending action is too old.
 */
export interface Actions {
  /** Stores a new action with a new key, and returns it. If one is pending, that one is returned, with its own body. */
  begin(name: string, body: string): Promise<Action>;
  /** Returns the pending action of this name, if there is one. */
  pending(name: string): Promise<Action | undefined>;
  /** Forgets an action, unless the next one of its name has begun, for example in another tab. */
  end(name: string, action: Pick<Action, "key">): Promise<void>;
}

type Change = (pending: Action | undefined) => Action | undefined;

/** The last update of each name. All storages share it, because two objects may stand for the same one. */
const updates = new Map<string, Promise<unknown>>();

/**
 * Returns the actions that are kept in `storage`, or by default in IndexedDB.
 *
 * @param options.maxAgeMs Keep it below the retention of the service. Default: 23 hours.
 * @example const { key, body } = await createActions().begin("checkout", JSON.stringify(order));
 */
export function createActions(storage?: ActionStorage, options: { maxAgeMs?: number | undefined } = {}): Actions {
  const { maxAgeMs = MAX_AGE_MS } = options;
  checkAtLeast(0, { maxAgeMs });
  const unlessExpired = (action: Action | undefined) => {
    if (action && Date.now() - action.createdAt > maxAgeMs) throw new ActionExpiredError(action);
    return action;
  };
  const update = (name: string, change: Change) =>
    storage ? inTurn(name, () => updateItem(storage, ITEM_PREFIX + name, change)) : updateInDatabase(name, change);
  return {
    async begin(name, body) {
      // An object may be serialized to other bytes after a restart, and the service would refuse those.
      if (typeof body !== "string") throw new TypeError("the body is no string: pass the text that is sent");
      const action = { key: newKey(), body, createdAt: Date.now() };
      return unlessExpired(await update(name, (pending) => pending ?? action)) as Action;
    },
    pending: (name) => update(name, (pending) => pending).then(unlessExpired),
    async end(name, { key }) {
      await update(name, (pending) => (pending?.key === key ? undefined : pending));
    },
  };
}

/** One transaction keeps two tabs from both creating the action, and a strict one is on disk when it completes. */
async function updateInDatabase(name: string, change: Change): Promise<Action | undefined> {
  const database = await openDatabase();
  try {
    const transaction = database.transaction(OBJECT_STORE, "readwrite", { durability: "strict" });
    const actions = transaction.objectStore(OBJECT_STORE);
    const reading = actions.get(name);
    let action: Action | undefined;
    reading.onsuccess = () => {
      action = change(reading.result);
      if (action !== reading.result) action ? actions.put(action, name) : actions.delete(name);
    };
    return await new Promise((resolve, reject) => {
      transaction.oncomplete = () => resolve(action);
      transaction.onabort = () => reject(transaction.error);
    });
  } finally {
    // A browser may close a connection that is kept, and every later action would then fail until a reload.
    database.close();
  }
}

function openDatabase(): Promise<IDBDatabase> {
  return new Promise((resolve, reject) => {
    if (!globalThis.indexedDB) throw new TypeError("this runtime has no IndexedDB: pass a storage to createActions");
    const opening = indexedDB.open(DATABASE);
    opening.onupgradeneeded = () => opening.result.createObjectStore(OBJECT_STORE);
    opening.onsuccess = () => resolve(opening.result);
    opening.onerror = () => reject(opening.error);
  });
}

/** A storage has no transactions. Without turns, both calls of a double tap would find no action, and make two keys. */
function inTurn<T>(name: string, work: () => Promise<T>): Promise<T> {
  const result = (updates.get(name) ?? Promise.resolve()).then(work);
  const ended: Promise<unknown> = result
    .catch(() => {})
    .then(() => updates.get(name) === ended && updates.delete(name));
  updates.set(name, ended);
  return result;
}

async function updateItem(storage: ActionStorage, item: string, change: Change): Promise<Action | undefined> {
  const text = await storage.getItem(item);
  const pending = text === null || text === undefined ? undefined : parseAction(item, text);
  const action = change(pending);
  if (action !== pending) await (action ? storage.setItem(item, JSON.stringify(action)) : storage.removeItem(item));
  return action;
}

/** A damaged item may be that of an action which was sent, so it is not replaced by a new key. */
function parseAction(item: string, text: string): Action {
  try {
    const { key, body, createdAt } = JSON.parse(text);
    if (typeof key === "string" && typeof body === "string" && typeof createdAt === "number")
      return { key, body, createdAt };
  } catch {
    // The error of the parser may quote the body.
  }
  throw new TypeError(`the item ${item} is not an action: check the result of the action, then remove the item`);
}
