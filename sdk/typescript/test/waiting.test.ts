// How long a call waits for a place, when a failure counts as load, and which node a quiet client calls.

import assert from "node:assert/strict";
import { test } from "node:test";
import { ClusterView, type Member } from "../src/client/cluster-view.js";
import { Load } from "../src/client/load.js";
import { Places, type Waiter } from "../src/client/places.js";
import type { Session } from "../src/client/session.js";
import { Client } from "../src/index.js";
import { now } from "../src/platform/clock.js";
import { sleep } from "../src/platform/timers.js";
import { scriptedNode } from "./support.js";

const JOB = { since: 1000, resumedAt: 1000, limitMs: 3000, deadline: 16_000, latestStart: 14_500, isNewRequest: false };
const REQUEST = { ...JOB, isNewRequest: true };

function loadOf({ answeredAt = 1100, sentAt = 0, isOverloaded = false, isLimited = false }): Load {
  const load = new Load();
  load.recordAnswer(sentAt, isOverloaded, answeredAt);
  load.isLimited = isLimited;
  return load;
}

for (const [name, wait, node, endsAt, end] of [
  ["a job waits until half a time limit is left", JOB, {}, 14_500, "late"],
  ["so it does for a node that is behind", JOB, { isLimited: true }, 14_500, "late"],
  ["a request waits for one time limit", REQUEST, {}, 4000, "refused"],
  ["a request waits 500 ms for a node that has lowered its limit", REQUEST, { isLimited: true }, 1500, "refused"],
  ["a request waits 500 ms for a node that has refused a call", REQUEST, { isOverloaded: true }, 1500, "refused"],
  [
    "no wait is an overload before the node has answered",
    REQUEST,
    { answeredAt: 900, isLimited: true },
    16_000,
    undefined,
  ],
] as const) {
  test(name, () => {
    const ends = [endsAt - 1, endsAt].map((nowMs) => loadOf(node).overloadOf(wait, nowMs));
    assert.deepEqual(ends, [undefined, end]);
  });
}

test("the silence of a wait counts from its beginning, the last answer, or the end of a blocked event loop", () => {
  assert.equal(loadOf({ answeredAt: 900 }).silentSince(JOB), 1000);
  assert.equal(loadOf({ answeredAt: 2000 }).silentSince(JOB), 2000);
  assert.equal(loadOf({ answeredAt: 2000 }).silentSince({ ...JOB, resumedAt: 7000 }), 7000);
});

for (const [name, node, gotNoConnection, failedAt, isLoad] of [
  ["the last answer was to an earlier send", { answeredAt: 3000 }, false, 4000, true],
  ["only later sends are answered", { answeredAt: 3000, sentAt: 2000 }, false, 4000, false],
  ["the node is behind", { answeredAt: 3000, sentAt: 2000, isLimited: true }, false, 4000, true],
  ["the send got no connection", { answeredAt: 3000, sentAt: 2000 }, true, 4000, true],
  ["the second half had no answer", { answeredAt: 2500, isLimited: true }, true, 4000, false],
  ["the send failed early", { answeredAt: 1900, isLimited: true }, true, 1999, false],
] as const) {
  test(`a failure is ${isLoad ? "load" : "an outage"} if ${name}`, () => {
    assert.equal(
      loadOf(node).explains({ since: 1000, sentAt: 1000, limitMs: 3000, gotNoConnection }, failedAt),
      isLoad,
    );
  });
}

function waiterOf(members: Partial<Waiter> = {}): Waiter {
  const since = members.since ?? now();
  const deadline = members.deadline ?? since + 60_000;
  const times = { since, resumedAt: since, deadline, latestStart: deadline - JOB.limitMs / 2 };
  return { ...JOB, ...times, isOfGrant: false, signal: undefined, ...members };
}

test("calls start in their order, and those of grants first", () => {
  const places = new Places("http://a", 1);
  const waiters = Array.from({ length: 16_000 }, (_, nth) => waiterOf({ limitMs: 60_000, isOfGrant: nth === 9 }));
  const started: number[] = [];
  for (const [nth, waiter] of waiters.entries()) places.enter(waiter, () => started.push(nth));
  for (const nth of started) places.leave(waiters[nth] as Waiter);
  assert.deepEqual(started, [0, 9, ...[...waiters.keys()].filter((nth) => nth !== 0 && nth !== 9)]);
});

test("a call that has too little time left gets no place", () => {
  const [places, first, turns] = [new Places("http://a", 1), waiterOf(), [] as unknown[]];
  for (const waiter of [first, waiterOf({ since: now() - 1, deadline: now() + 1400 })]) {
    places.enter(waiter, (turn) => turns.push(Object(turn).code ?? turn));
  }
  places.load.recordAnswer(0, false, now());
  places.leave(first);
  assert.deepEqual(turns, ["single", "overloaded"]);
});

test("a send that a platform has dropped does not keep its place", () => {
  const [places, turns] = [new Places("http://a", 1), [] as unknown[]];
  for (const since of [now(), now() + 7000]) places.enter(waiterOf({ since }), (turn) => turns.push(turn));
  assert.deepEqual(turns, ["single", "single"]);
});

test("time in the queue is an overload, unless the node is silent", async () => {
  const answers = { overloaded: () => sleep(50).then(() => ({ outcome: "mismatch" })), "deadline-passed": () => {} };
  for (const [code, answer] of Object.entries(answers)) {
    const { address } = await scriptedNode(answer);
    const client = await new Client({
      nodes: [address],
      connections: 1,
      attempts: 1,
      deadlineMs: 1000,
    }).connect();
    const reserve = () => client.reserve({ tenant: "shop", key: "k", digest: new Uint8Array(16) });
    const results = await Promise.allSettled(Array.from({ length: 40 }, reserve));
    const codes = results.flatMap((result) => (result.status === "rejected" ? [result.reason.code] : []));
    assert.deepEqual(new Set(codes), new Set([code]));
    await client.close();
  }
});

test("a quiet client stays with the node to which it is connected, and a busy one calls the leader", () => {
  const view = new ClusterView({ scheme: "http", discover: true, nodes: ["http://a", "http://b"], elsewhere: [] });
  const pickAt = (nowMs: number) => {
    view.recordCall(nowMs);
    return view.pick(0, new Set(), 0).origin.at(-1);
  };
  view.setLeader(0, "b");
  view.recordWork(view.members()[0] as Member, 1);
  assert.equal([1, ...Array(9).fill(15_000), 40_000].map(pickAt).join(""), "baaaaaaaabb");
});

test("the opening of a session does not make a Reserve too late", () => {
  const load = loadOf({ answeredAt: 590 });
  const wait = { since: 0, limitMs: 1000, deadline: 1000, latestStart: 500, isNewRequest: false, resumedAt: 0 };
  load.openedAt = 600;
  assert.deepEqual([load.overloadOf(wait, 601), load.overloadOf(wait, 1000)], [undefined, "late"]);
  load.recordAnswer(600, false, 900);
  assert.equal(load.overloadOf(wait, 901), "late");
});

test("nor does an answer that is read between the opening and the first send of the session", async () => {
  const session = {
    state: "opening",
    isOpen: false,
    mayTakeCalls: () => true,
    hasPlace: () => true,
    retireIfIdle() {},
    flush() {},
  };
  let onChange = () => {};
  const places = new Places("node", 256, (callback) => {
    onChange = callback;
    return session as unknown as Session;
  });
  const since = now();
  const waiter = { ...JOB, since, resumedAt: since, limitMs: 60_000, deadline: since + 60_000, latestStart: since };
  const turns = Array.from(
    { length: 3 },
    () => new Promise((resolve) => places.enter({ ...waiter, isOfGrant: false, signal: undefined }, resolve)),
  );
  Object.assign(session, { state: "open", isOpen: true });
  onChange();
  const openedAt = now();
  while (now() === openedAt);
  places.load.recordAnswer(since, false, now());
  assert.deepEqual(await Promise.all(turns), ["single", "single", session]);
});
