// Pending actions in a storage of the application, as an app has them.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as turn } from "node:timers/promises";
import { runInNewContext } from "node:vm";
import { type ActionStorage, createActions } from "../src/outgoing/actions.js";
import { bundle } from "./chromium.js";
import { seededRandom } from "./support.js";

/** Like `AsyncStorage`: other calls run between the start and the end of each one. */
function slowStorage(items = new Map<string, string>()): ActionStorage {
  return {
    getItem: (name) => turn(items.get(name) ?? null),
    setItem: (name, value) => turn().then(() => items.set(name, value)),
    removeItem: (name) => turn().then(() => items.delete(name)),
  };
}

test("concurrent begins are one action, which outlasts its process until it is ended", async () => {
  const items = new Map<string, string>();
  const open = () => createActions(slowStorage(items));
  const [first, second, other] = await Promise.all([
    open().begin("pay", "1"),
    open().begin("pay", "2"),
    open().begin("tip", "3"),
  ]);
  assert.deepEqual([first.body, second, other.body], ["1", first, "3"]);
  const restarted = createActions(slowStorage(new Map(items)));
  assert.deepEqual(await restarted.pending("pay"), first);
  await restarted.end("pay", first);
  assert.equal(await restarted.pending("pay"), undefined);
  const next = await restarted.begin("pay", "1");
  await restarted.end("pay", first);
  assert.deepEqual([next.key === first.key, await restarted.pending("pay")], [false, next]);
});

test("an action is refused after 23 hours, or the chosen age, until it is ended", async (t) => {
  const storage = slowStorage();
  const actions = createActions(storage);
  const action = await actions.begin("pay", "1");
  let ageMs = 23 * 3_600_000;
  t.mock.method(Date, "now", () => action.createdAt + ageMs);
  assert.deepEqual(await actions.pending("pay"), action);
  ageMs++;
  await assert.rejects(actions.pending("pay"), { name: "ActionExpiredError", action });
  await assert.rejects(actions.begin("pay", "1"), { name: "ActionExpiredError", action });
  assert.deepEqual(await createActions(storage, { maxAgeMs: ageMs }).pending("pay"), action);
  await actions.end("pay", action);
  assert.notEqual((await actions.begin("pay", "1")).key, action.key);
});

test("a storage that fails gives no key, and works again afterwards", async () => {
  const working = slowStorage();
  for (const method of ["getItem", "setItem"]) {
    for (const fail of [() => assert.fail("full"), async () => assert.fail("full")])
      await assert.rejects(createActions({ ...working, [method]: fail }).begin("pay", "1"), /full/);
  }
  assert.equal((await createActions(working).begin("pay", "2")).body, "2");
  await assert.rejects(createActions().begin("pay", "1"), /pass a storage/);
  await assert.rejects(createActions(working).begin("tip", {} as string), /no string/);
});

test("any body is kept, and an item that was cut is not replaced by a new key", async (t) => {
  const random = seededRandom((message) => t.diagnostic(message));
  for (let round = 0; round < 200; round++) {
    const items = new Map<string, string>();
    const actions = createActions(slowStorage(items));
    const body = String.fromCharCode(...Array.from({ length: random(20) }, () => random(random(2) ? 128 : 65_536)));
    await actions.begin("pay", body);
    assert.equal((await actions.pending("pay"))?.body, body);
    for (const [name, text] of items) items.set(name, text.slice(0, random(text.length)));
    await assert.rejects(actions.begin("pay", body), /is not an action/);
  }
});

test("the bundle runs with a synchronous storage and the few globals of React Native", async () => {
  const app = await bundle(`
    import { createActions } from "holdfast-client/actions";
    const items = new Map();
    const storage = { getItem: (n) => items.get(n), setItem: (n, v) => items.set(n, v), removeItem: (n) => items.delete(n) };
    done(createActions(storage).begin("pay", "1").then(({ key }) => key));`);
  const key = await new Promise<string>((done) => runInNewContext(app, { crypto, done }));
  assert.match(key, /^[0-9a-f-]{36}$/);
});
