// The client with nodes that are silent, slow or hung.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Caller } from "../src/client/caller.js";
import { problem, type Received, scriptedNode } from "./support.js";

const callOn = (key: string) => ({ route: { tenant: "shop", key }, request: () => ({ path: `/${key}` }) });

function answer({ res }: Received): object {
  res.setHeader("holdfast-epoch", "eu/0=1");
  return {};
}

for (const [name, share, isWorking, resends] of [
  ["leaving a silent node needs no budget", 1e-9, false, 1],
  ["leaving a node that answers other calls takes from the budget", 1e-9, true, 0],
  ["a budget of zero allows no resend to another node", 0, false, 0],
] as const) {
  test(name, async () => {
    const near = await scriptedNode((call) => call.path === "/other" && answer(call));
    const far = await scriptedNode(answer);
    const retryBudget = { share, perSecond: 0 };
    const caller = new Caller({ nodes: [near.address], elsewhere: [far.address], attemptTimeoutMs: 1000, retryBudget });
    while (caller.budget.tryResend(0));
    let hasEnded = false;
    const ending = Promise.allSettled([caller.call(callOn("lost"))]).then(() => {
      hasEnded = true;
    });
    while (isWorking && !hasEnded) await Promise.allSettled([caller.call({ ...callOn("other"), isRegional: true })]);
    await ending;
    assert.equal(far.calls.length, resends);
  });
}

test("a topology does not return a partition to a node that fails calls", async () => {
  const topology = (): object => ({ partitions: 1, nodes: [{ node_id: 1, address: hung.address }], leaders: [1] });
  const hung = await scriptedNode(({ res }) => problem(res, "outcome-indefinite"), topology);
  const leader = await scriptedNode(answer);
  const caller = new Caller({ nodes: [hung.address, leader.address] });
  for (let calls = 0; calls < 3; calls++) {
    await caller.refresh();
    await caller.call(callOn("k"));
  }
  assert.deepEqual([hung.calls.length, leader.calls.length], [1, 3]);
});
