// examples/browser/pending-action.js as it was released up to 0.7.0. Pages have copied it, so the package has to find
// the actions that it has stored. Do not change it.

import { newKey } from "holdfast-client/fetch";

const database = new Promise((resolve, reject) => {
  const opening = indexedDB.open("pending-actions");
  opening.onupgradeneeded = () => opening.result.createObjectStore("actions");
  opening.onsuccess = () => resolve(opening.result);
  opening.onerror = () => reject(opening.error);
});

/** Returns the pending action of this name, if there is one. */
export function pendingAction(name) {
  return update(name, (pending) => pending);
}

/** Stores a new action with a new key, and returns it. If one is pending, that one is returned, with its own body. */
export function beginAction(name, body) {
  return update(name, (pending) => pending ?? { key: newKey(), body, createdAt: Date.now() });
}

/** Forgets an action, unless another tab has begun the next one. */
export function endAction(name, { key }) {
  return update(name, (pending) => (pending?.key === key ? undefined : pending));
}

async function update(name, change) {
  const transaction = (await database).transaction("actions", "readwrite", { durability: "strict" });
  const actions = transaction.objectStore("actions");
  let action;
  actions.get(name).onsuccess = ({ target }) => {
    action = change(target.result);
    if (action === undefined) actions.delete(name);
    else if (action !== target.result) actions.put(action, name);
  };
  return new Promise((resolve, reject) => {
    transaction.oncomplete = () => resolve(action);
    transaction.onabort = () => reject(transaction.error);
  });
}
