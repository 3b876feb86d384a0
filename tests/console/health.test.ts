// The console, `holdfast ctl` and the metrics show one judgement, while three regions are lost one after the other.

import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import { before, test } from "node:test";
import { type Json, WAIT_LIMIT_MS } from "./support/harness.js";
import { untilNamed } from "./support/losses.js";
import { holdfast, type Node, startCluster } from "./support/nodes.js";
import { passes } from "./support/records.js";
import { applyPolicies, grant } from "./support/scenes.js";
import { Visitor } from "./support/visitor.js";

let eu: Node;
let us: Node;
let ap: Node;
let visitor: Visitor;

before(async () => {
  [eu, us, ap] = (await startCluster({ partitions: 1 })) as [Node, Node, Node];
  visitor = new Visitor(eu.url);
});

const ctl = (command: string) => holdfast("ctl", "--address", eu.url, command);

/** Waits until every tool shows findings of these kinds, and no others on the cluster. */
async function untilAllShow(kinds: string[]): Promise<void> {
  await passes(async () => {
    const { health } = await eu.ctl("status");
    assert.deepEqual(
      health.findings.map(({ kind }: Json) => kind),
      kinds,
    );
    assert.deepEqual((await eu.ctl("region")).health, health);
    assert.deepEqual((await eu.call("status")).health, health);
    assert.deepEqual((await eu.metrics()).match(/(?<=^holdfast_findings\{kind=")\w+(?="\} [1-9])/gm), kinds);
    const shown = (await visitor.page("")).findings.map(({ summary }) => summary);
    for (const { summary } of health.findings) assert.ok(shown.includes(summary), `${summary} is not in ${shown}`);
  });
}

test("ctl homes shows the leases of all regions", async () => {
  await passes(async () => {
    const { homes } = await eu.ctl("homes");
    assert.equal(homes.filter((home: Json) => home.lease_left_ms > 0).length, 3);
  });
});

test("a policy that requests miss by their context path is named, and a running key counts as at risk", async () => {
  await applyPolicies(eu, '[policy.charges]\nendpoints = ["POST /charges"]\nseverity = "critical"\n', "ada", "first");
  await grant(eu, { tenant: "acme", key: "order-1", endpoint: "POST /api/charges", lease_ms: 600_000 });
  await untilNamed(visitor, /policy charges, but requests arrive on POST \/api\/charges/, "", "health");
  assert.match((await visitor.page("policies")).rows("Requests")[0]?.Requests ?? "", /^none matches/);
  const whole = '[policy.charges]\nendpoints = ["POST /api/charges"]\nseverity = "critical"\n';
  await applyPolicies(eu, whole, "ada", "whole");
  await passes(async () => assert.equal((await visitor.page("policies")).rows("Requests")[0]?.Requests, "none yet"));
  await passes(async () => (await visitor.page("regions")).expect(200, /1 key in progress.*any one node or region/));
});

test("without one region new keys are granted, and would survive no further loss", async () => {
  await us.stop();
  await untilAllShow(["region_down", "keys_in_doubt", "no_redundancy"]);
  assert.equal((await ctl("status")).code, 0);
  assert.match((await ctl("region")).stdout, /^us +no answer/m);
  await passes(async () => (await visitor.page("regions")).expect(200, /loss of node 1, because no majority/));
});

test("without two regions new keys are refused for the missing majority", async () => {
  await ap.stop();
  await untilAllShow(["isolated", "new_keys_refused"]);
  const { code, stdout } = await ctl("status");
  assert.equal(code, 1);
  assert.match((await ctl("region")).stdout, /^eu +in a minority/m);
  assert.match(stdout, /^new grants +.*refused: node 1 reaches no majority of the regions/m);
});

test("a node that has applied no home yet does not call the cluster a single region", async () => {
  await eu.stop();
  // As after a power cut, so that it applies nothing again by itself.
  await writeFile(`${eu.data}/committed`, "");
  const ready = eu.start();
  await passes(async () => {
    const { code, stdout } = await ctl("homes");
    assert.match(stdout, /knows no acting region yet/);
    assert.equal(code, 1);
  }, WAIT_LIMIT_MS);
  await Promise.all([ready, us.start()]);
});
