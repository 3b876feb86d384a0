// Late sends that move to another node, and those that must not.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Caller } from "../src/client/caller.js";
import { ClusterView, type Member } from "../src/client/cluster-view.js";
import { Grant } from "../src/client/grant.js";
import { NodeTransport } from "../src/client/node-transport.js";
import { settingsOf } from "../src/client/options.js";
import { sleep } from "../src/platform/timers.js";
import { GRANTED, readJson, scriptedNode } from "./support.js";

function fourNodes(): ClusterView {
  const nodes = ["http://a:1", "http://b:1", "http://c:1"];
  return new ClusterView({ scheme: "http", discover: true, nodes, elsewhere: ["http://x:1"] });
}

for (const shared of readJson("sdk/conformance/moves.json")) {
  test(shared.name, () => {
    const view = fourNodes();
    const nodes = view.members();
    for (const [index, node] of nodes.entries()) {
      node.askedAt = 2000;
      view.watcher.endQuestion(node, shared.responds.includes(index), 2000);
      if (shared.silent.includes(index)) node.askedAt = 1000;
      if (shared.suspect.includes(index)) view.suspect(node, 1000);
      if (shared.leader === index) view.setLeader(0, node.origin);
    }
    const [node, tried] = [nodes[0] as Member, new Set<Member>()];
    const picks = [0, 0.3, 0.6, 0.9].map((random) => nodes.indexOf(view.pick(0, tried, random)));
    assert.deepEqual([...new Set(picks)], shared.picks);
    const leader = shared.changed ? node.origin : view.leader(0);
    const send = { node, tried, partition: 0, leader, sentAt: 1000, mayLeaveRegion: !shared.reserve };
    assert.equal(view.checkLateSend(send, 60_000).destination, nodes[shared.to]);
    view.recordWork(node, 60_000);
    assert.deepEqual(view.checkLateSend(send, 61_000), { due: [] });
  });
}

for (const [name, options, kind, moves] of [
  ["a late send follows a new leader, and makes its call indefinite", {}, {}, true],
  ["so does one over fetch", { fetch }, {}, true],
  ["the last attempt does not move", { attempts: 1 }, {}, false],
  ["a budget of zero allows no move", { retryBudget: { share: 0, perSecond: 0 } }, {}, false],
  ["a send that waits on purpose does not move", {}, { waitMs: 5000 }, false],
  ["a call whose late copy does harm does not move", {}, { mayMove: false }, false],
] as const) {
  test(name, async () => {
    let leaders = [0];
    const topology = (): object => ({
      partitions: 1,
      nodes: nodes.map((address, node_id) => ({ node_id, address })),
      leaders,
    });
    const replaced = async () => {
      leaders = [1];
      return !moves && sleep(500).then(() => ({}));
    };
    const [old, next] = [await scriptedNode(replaced, topology), await scriptedNode(() => ({}), topology)];
    const nodes = [old.address, next.address];
    const caller = new Caller({ nodes, attemptTimeoutMs: 60_000, ...options });
    await caller.connect();
    const route = { tenant: "shop", key: "k" };
    const { isFirstEffect } = await caller.call({ route, request: () => ({ path: "/k" }), mayMove: true, ...kind });
    assert.deepEqual([next.calls.length, isFirstEffect], [Number(moves), !moves]);
    assert.equal(caller.view.members()[0]?.isFailing, moves);
  });
}

test("only another known node can name a leader", () => {
  const view = fourNodes();
  const [old, other, alias] = view.members() as [Member, Member, Member];
  const nodes = ["a:1", "b:1"].map((address, node_id) => ({ node_id, address }));
  view.recordFailure(old);
  const leaders = [old, alias, other].map((source) => {
    view.endQuestion(source, { partitions: 1, nodes, leaders: [0] }, 0);
    return view.leader(0);
  });
  assert.deepEqual(leaders, [undefined, undefined, old.origin]);
});

test("questions of an earlier invocation make no node silent", () => {
  for (const wereSilent of [false, true]) {
    const view = fourNodes();
    const [node, , third] = view.members() as [Member, Member, Member];
    const send = { node, tried: new Set<Member>(), partition: 0, leader: undefined, mayLeaveRegion: true };
    for (const nowMs of [1200, wereSilent ? 1600 : 1350, 3200]) {
      view.checkLateSend({ ...send, sentAt: nowMs < 3000 ? 1000 : 3000 }, nowMs);
      view.watcher.endQuestion(third, true, nowMs);
    }
    assert.equal(view.watcher.isSilent(node), wereSilent);
  }
});

test("a node that answers questions slowly is asked less often", () => {
  for (const [latencyMs, periodMs] of [
    [1, 100],
    [50, 400],
    [400, 1000],
  ] as const) {
    const view = fourNodes();
    const nodes = view.members().slice(0, 1);
    view.watcher.beginQuestions(nodes, 0);
    view.watcher.endQuestion(nodes[0] as Member, true, latencyMs);
    const due = [periodMs - 1, periodMs].map((nowMs) => view.watcher.beginQuestions(nodes, nowMs));
    assert.deepEqual(due, [[], nodes], `after ${latencyMs} ms`);
  }
});

test("a stale release starts a withdrawal only if the key is in progress", async () => {
  const withdrawn: string[] = [];
  for (const state of ["held", "completed", "absent"]) {
    const node = await scriptedNode((_, nth) => (nth === 0 ? GRANTED : { outcome: "stale_token", state }));
    const caller = new Caller({ nodes: [node.address], attemptTimeoutMs: 60_000 });
    const answer = await caller.call({ request: () => ({ path: "/v1/reserve" }) });
    await new Grant(caller, { tenant: "shop", key: "k" }, answer, () => withdrawn.push(state)).release();
  }
  assert.deepEqual(withdrawn, ["held"]);
});

test("a timeout also closes the idle connections to other nodes", async () => {
  const [silent, other] = await Promise.all([scriptedNode(() => undefined), scriptedNode(() => GRANTED)]);
  const settings = settingsOf({ nodes: [silent.address, other.address] });
  const [toSilent, toOther] = settings.nodes as [string, string];
  const transport = new NodeTransport(settings);
  const send = (origin: string, path: string, limitMs = 60_000) =>
    transport.send({ origin, path, headers: {}, body: undefined, limitMs, mayWait: false, signal: undefined });
  await send(toOther, "/v1/reserve");
  await send(toSilent, "/v1/topology");
  await send(toSilent, "/v1/reserve", 200);
  await send(toOther, "/v1/reserve");
  transport.close();
  assert.equal(new Set(other.calls.map(({ req }) => req.socket)).size, 2);
});
