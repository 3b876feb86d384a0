// Three regions of three nodes under light traffic lose a node, a leader, a region and disk space in turn. The page Now
// names each within 15 s, in two regions, and is quiet again afterwards.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { atEnd, type Json, soakFolder } from "./support/harness.js";
import { moveToSmallDisk, NEEDS_TMPFS, SMALL_DISK_FLAGS, untilNamed, untilQuiet } from "./support/losses.js";
import { type Node, startCluster } from "./support/nodes.js";
import { complete, reserve } from "./support/records.js";
import { untilShown } from "./support/scenes.js";
import { Visitor } from "./support/visitor.js";

test("Now names each loss within 15 s, links its runbook, and is quiet again", NEEDS_TMPFS, async (t) => {
  const nodes = await startCluster({ nodesPerRegion: 3, flags: SMALL_DISK_FLAGS });
  const [eu, us, ap] = ["eu", "us", "ap"].map((name) => nodes.filter(({ region }) => region === name)) as [
    Node[],
    Node[],
    Node[],
  ];
  const [watching, ...others] = eu as [Node, ...Node[]];
  const visitors = [watching, ap[0]].map((node) => new Visitor(node?.url ?? ""));
  const disk = await moveToSmallDisk(ap[2] as Node);
  await Promise.all(visitors.map(untilQuiet));

  let order = 0;
  const pay = async (key: string) => {
    const { token } = await reserve(watching, key, { lease_ms: 600_000 });
    if (token) await complete(watching, key, token);
  };
  // Calls fail while something is lost.
  const traffic = setInterval(() => pay(`order-${order++}`).catch(() => {}), 250);
  atEnd(() => clearInterval(traffic));

  const figures: Record<string, { named_ms: number[]; quiet_ms: number[] }> = {};
  async function round(name: string, finding: [RegExp, string, string], lose: () => unknown, mend: () => unknown) {
    await lose();
    const named_ms = await Promise.all(visitors.map((visitor) => untilNamed(visitor, ...finding)));
    await mend();
    figures[name] = { named_ms, quiet_ms: await Promise.all(visitors.map(untilQuiet)) };
    t.diagnostic(`${name}: ${JSON.stringify(figures[name])}`);
    writeFileSync(join(soakFolder("console"), "losses.json"), JSON.stringify(figures, null, 2));
  }
  async function loseNode(name: string, candidates: Node[], leads: boolean) {
    const leaders = (await (candidates[0] as Node).ctl("status")).groups.map(({ leader }: Json) => leader);
    const node = candidates.find(({ id }) => leaders.includes(id) === leads) ?? assert.fail(`leaders: ${leaders}`);
    const summary = new RegExp(`^Node ${node.id} .*does not answer`);
    await round(
      name,
      [summary, "HoldfastNodeDown", "unreachable-node"],
      () => node.stop(),
      () => node.start(),
    );
  }

  await loseNode("a node", us, false);
  await loseNode("a leader", others, true);
  await round(
    "a region",
    [/^Region us does not answer/, "HoldfastNodeDown", "lost-region"],
    () => Promise.all(us.map((node) => node.stop())),
    async () => {
      await untilShown(watching, "", "HoldfastKeysInDoubt");
      await Promise.all(us.map((node) => node.start()));
    },
  );
  await round("disk space", [/^Node 9 has .* of disk left/, "HoldfastDiskLow", "full-disk"], disk.fill, disk.free);
});
