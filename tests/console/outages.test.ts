// The console of a region of three nodes while some of it is lost. `losses.soak.ts` has three such regions.

import assert from "node:assert/strict";
import { before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { moveToSmallDisk, NEEDS_TMPFS, SMALL_DISK_FLAGS, untilNamed, untilQuiet } from "./support/losses.js";
import { type Node, startCluster } from "./support/nodes.js";
import { names, passes, TENANT } from "./support/records.js";
import { PAGES, Visitor } from "./support/visitor.js";

/** How long a node waits for another one. */
const PEER_TIMEOUT_MS = 1_000;

let first: Node;
let second: Node;
let third: Node;
let visitor: Visitor;

before(async () => {
  const nodes = await startCluster({ regions: ["eu"], nodesPerRegion: 3, partitions: 3, flags: SMALL_DISK_FLAGS });
  [first, second, third] = nodes as [Node, Node, Node];
  visitor = new Visitor(first.url);
  await untilQuiet(visitor);
});

/** Every page answers sooner than it would if it waited for another node. */
async function expectPromptPages(): Promise<void> {
  for (const path of PAGES) {
    const begun = performance.now();
    await visitor.page(path);
    assert.ok(performance.now() - begun < 0.9 * PEER_TIMEOUT_MS, `${path} took ${performance.now() - begun} ms`);
  }
}

test("a peer that is stopped delays no page, and is named", async () => {
  await third.pause();
  const named = untilNamed(visitor, /^Node 3 .*does not answer/, "HoldfastNodeDown", "unreachable-node");
  let isWaiting = true;
  const meanwhile = async () => {
    for (; isWaiting; await sleep(300)) await expectPromptPages();
  };
  await Promise.all([
    named.finally(() => {
      isWaiting = false;
    }),
    meanwhile(),
  ]);
  // The sample that names the node may be from before the election of its successor.
  await passes(async () => {
    const states = (await visitor.page("nodes")).rows("State").map((row) => row.State);
    assert.deepEqual(states, ["serves", "serves", "no answer"]);
  });
});

test("more than 16 pages at a time get 503 with Retry-After", async () => {
  // Without a majority, the page of a key waits for a second.
  await second.pause();
  await passes(async () => {
    const begun = performance.now();
    const replies = await Promise.all(names("order", 24).map((key) => visitor.get("keys", { tenant: TENANT, key })));
    assert.ok(performance.now() - begun < 2 * PEER_TIMEOUT_MS, `they took ${performance.now() - begun} ms`);
    const busy = replies.filter(({ text }) => text.includes("too many pages"));
    assert.deepEqual(
      busy.map(({ status, headers }) => [status, headers["retry-after"]]),
      Array(8).fill([503, "1"]),
    );
    assert.match(`${busy[0]?.headers["content-security-policy"]}`, /default-src 'none'/);
    for (const { text } of replies) assert.doesNotMatch(text, /no record/);
  }, 5_000);
  await visitor.page("");
});

test("without a majority every page answers, and Now says so until the nodes are back", async () => {
  await untilNamed(visitor, /reaches no other node/, "HoldfastNodeDown", "unreachable-node");
  await expectPromptPages();
  for (const node of [second, third]) node.child?.kill("SIGCONT");
  await untilQuiet(visitor);
});

test("a full disk is named until there is space again", NEEDS_TMPFS, async () => {
  const disk = await moveToSmallDisk(third);
  disk.fill();
  await untilNamed(visitor, /^Node 3 has .* of disk left/, "HoldfastDiskLow", "full-disk");
  assert.equal((await visitor.page("nodes")).rows("State")[2]?.["Disk lasts"], "full");
  disk.free();
  await untilQuiet(visitor);
});
