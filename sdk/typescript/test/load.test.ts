// What callers get from the windows of a whole store, on simulated time. The shared cases have the single steps.

import assert from "node:assert/strict";
import { test } from "node:test";
import { type Place, Window } from "../src/client/window.js";

const [CHANGE_AT, END_AT, LIMIT_MS] = [500, 20_000, 3000];

/** The store is fast at first. It then gets this distance, capacity in orders a second, and pause. */
interface Scenario {
  nodes: number;
  /** Each sends its next order when the last has ended. */
  callers?: number;
  /** Orders a second, however many wait. */
  rate?: number;
  distanceMs?: number;
  capacity?: number;
  pauseMs?: number;
  /** The round trips of a new connection. */
  trips?: number;
}

function simulate({ nodes, callers = 0, rate = 0, distanceMs = 5, capacity = 5000, pauseMs = 0, trips = 0 }: Scenario) {
  let [now, seed] = [0, 11_111];
  const random = () => {
    seed = (seed * 48_271) % 2_147_483_647;
    return seed / 2_147_483_647;
  };
  const events = Array.from({ length: END_AT }, (): (() => void)[] => []);
  const at = (time: number, event: () => void) => events[Math.ceil(time)]?.push(event);
  const store = Array.from({ length: nodes }, () => ({ window: new Window(256), freeAt: 0, idle: 0 }));
  const orders: { isServed: boolean; tookMs: number }[] = [];

  function order(next?: () => void): void {
    const [node, began] = [store[Math.floor(random() * nodes)] ?? assert.fail(), now];
    const end = (isServed: boolean) => {
      if (now >= CHANGE_AT) orders.push({ isServed, tookMs: now - began });
      if (next) at(now + 1, next);
    };
    const send = (isOfGrant: boolean) => {
      const place: Place = { isOfGrant, limitMs: LIMIT_MS, since: now };
      const leave = (isAnswered: boolean) => {
        if (isAnswered) node.idle++;
        node.window.leave(place, isAnswered, now);
        if (isAnswered && !isOfGrant) send(true);
        else end(isAnswered);
      };
      place.onStart = () => {
        const handshake = node.idle > 0 ? 0 : trips;
        node.idle = Math.max(node.idle - 1, 0);
        if (now < CHANGE_AT) return at(now + 5, () => leave(true));
        node.freeAt = Math.max(node.freeAt, now, CHANGE_AT + pauseMs) + (1000 * nodes * random()) / capacity;
        return at(node.freeAt + distanceMs * (handshake + 0.8 + 0.4 * random()), () => leave(true));
      };
      node.window.enter(place, now);
      at(now + LIMIT_MS, () => place.startedAt === undefined && leave(false));
    };
    if (node.window.refuses(now)) end(false);
    else send(false);
  }

  const keepOrdering = () => order(keepOrdering);
  for (let caller = 0; caller < callers; caller++) at(caller, keepOrdering);
  for (let time = 1000 / rate; time < END_AT; time += 1000 / rate) at(time, order);
  for (; now < END_AT; now++) for (const event of events[now] ?? []) event();
  return orders;
}

for (const scenario of [
  { nodes: 3, callers: 48, distanceMs: 400 },
  { nodes: 3, callers: 48, distanceMs: 270 },
  { nodes: 1, callers: 200, distanceMs: 400 },
  { nodes: 1, callers: 48, distanceMs: 800 },
  { nodes: 1, rate: 200, distanceMs: 400 },
  { nodes: 1, rate: 100, distanceMs: 400, trips: 2 },
  { nodes: 3, rate: 300, distanceMs: 400, trips: 3 },
  { nodes: 3, rate: 200, capacity: 600, pauseMs: 2000 },
  { nodes: 3, callers: 48, capacity: 135 },
  { nodes: 1, callers: 100, capacity: 135 },
]) {
  test(`what the store can serve in time is served: ${JSON.stringify(scenario)}`, () => {
    assert.equal(simulate(scenario).filter(({ isServed }) => !isServed).length, 0);
  });
}

test("in a rush the store works at its capacity, and other orders are refused at once", () => {
  const lastTenSeconds = simulate({ nodes: 3, rate: 400, capacity: 135 }).slice(-4000);
  assert.ok(lastTenSeconds.filter(({ isServed }) => isServed).length > 0.9 * 1350);
  const refused = lastTenSeconds.filter(({ isServed }) => !isServed);
  assert.ok(refused.filter(({ tookMs }) => tookMs === 0).length > 0.75 * refused.length);
});
