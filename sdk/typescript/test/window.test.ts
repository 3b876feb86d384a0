// How many calls a node gets at a time, and which node a quiet client calls.

import assert from "node:assert/strict";
import { test } from "node:test";
import { ClusterView, type Member } from "../src/client/cluster-view.js";
import { type Place, Window } from "../src/client/window.js";
import { Client } from "../src/index.js";
import { sleep } from "../src/platform/timers.js";
import { readJson, scriptedNode } from "./support.js";

for (const { name, steps } of readJson("sdk/conformance/window.json")) {
  test(name, () => {
    const window = new Window(256);
    const [all, inFlight]: [Place[], Place[]] = [[], []];
    for (const step of steps) {
      for (let done = 0; done < step.count; done++) {
        if (step.do === "overtake") {
          window.leave(inFlight.pop() as Place, true, step.at);
          continue;
        }
        if (step.do === "miss") window.recordNoConnection(step.at);
        if (["answer", "fail", "miss"].includes(step.do)) {
          window.leave(inFlight.shift() as Place, step.do === "answer", step.at);
          continue;
        }
        const place: Place = { isOfGrant: step.do === "complete", limitMs: 3000, since: step.at };
        place.onStart = () => inFlight.push(place);
        all.push(place);
        window.enter(place, step.at);
      }
      assert.deepEqual([inFlight.length, window.refuses(step.at)], [step.in_flight, !!step.refuses], `at ${step.at}`);
      if (step.last) assert.equal(inFlight.at(-1), all[step.last - 1]);
    }
  });
}

test("a send that a platform has dropped does not keep its place", () => {
  const window = new Window(1);
  const places: Place[] = [0, 6000].map((since) => ({ isOfGrant: false, limitMs: 3000, since }));
  for (const place of places) window.enter(place, place.since);
  assert.equal(places[1]?.startedAt, 6000);
});

test("time in the queue is an overload, unless the node is silent", async () => {
  const answers = { overloaded: () => sleep(50).then(() => ({ outcome: "mismatch" })), "deadline-passed": () => {} };
  for (const [code, answer] of Object.entries(answers)) {
    const { address } = await scriptedNode(answer);
    const client = await new Client({
      nodes: [address],
      connections: 1,
      attempts: 1,
      attemptTimeoutMs: 1000,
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
