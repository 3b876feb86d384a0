// The actions that need a cluster: takes and closes conflicts, moves a home, hands leaders over.

import assert from "node:assert/strict";
import { before, test } from "node:test";
import { eventually, type Json } from "./support/harness.js";
import { type Node, startCluster } from "./support/nodes.js";
import { applyPolicies, auditOf, expectAudit, passes, runTwice } from "./support/records.js";
import { type Fields, type Reply, Visitor } from "./support/visitor.js";

const BODIES = ["mail of the late attempt", "mail of the retry"];
const CLOSE = { verdict: "compensated", confirm: "close" };

let nodes: Node[];
let node: Node;
let visitor: Visitor;
let ids: string[];

before(async () => {
  const cluster = await startCluster();
  [nodes, node, visitor] = [cluster, cluster[0], new Visitor(cluster[0].url)];
  await applyPolicies(node);
  ids = await runTwice(node, ["mail-0", "mail-1", "mail-2", "mail-3"], BODIES);
});

/** The worker of an open conflict: empty if it is not taken, `undefined` once it is closed. */
async function workerOf(id: string): Promise<string | undefined> {
  return (await node.ctl("conflicts")).conflicts.find((open: Json) => open.id === id)?.worker;
}

/** Sends a form without its name, without its reason, and with each of `gaps`. Each gets 400. */
async function expectIncomplete(form: Reply, fields: Fields, ...gaps: Fields[]): Promise<void> {
  for (const gap of [{ name: "" }, { reason: "" }, ...gaps])
    (await visitor.submit(form, { ...fields, ...gap })).expect(400);
}

test("a conflict is taken, and closed by the operator who has it", async () => {
  const [id = ""] = ids;
  const todo = await visitor.page("todo");
  const formAt = (link: string) => visitor.page(todo.links(link).find((to) => to.endsWith(id)) ?? assert.fail(link));
  const [take, closeUntaken] = [await formAt("Take"), await formAt("Close")];
  await expectIncomplete(take, {});
  assert.equal(await workerOf(id), "");
  (await visitor.submit(take)).expect(200, /The conflict is yours/);
  await passes(async () => assert.equal(await workerOf(id), "ada"));
  await expectAudit(node, "take-conflict", [`ada: ticket 812: conflict ${id}`]);

  for (const form of [take, closeUntaken]) {
    assert.equal((await visitor.submit(form, { ...CLOSE, name: "grace" })).expect(409).facts["Taken by"], "ada");
  }
  const close = await formAt("Close");
  (await visitor.submit(close, { ...CLOSE, name: "grace" })).expect(409);
  await expectIncomplete(close, CLOSE, { confirm: "" }, { verdict: "" });
  assert.equal(await workerOf(id), "ada");
  (await visitor.submit(close, CLOSE)).expect(200, /The conflict is closed/);
  await passes(async () => assert.equal(await workerOf(id), undefined));
  (await visitor.submit(close, CLOSE)).expect(409, /closed or withdrawn/);
  await expectAudit(node, "close-conflict", [`ada: ticket 812: conflict ${id}, compensated`]);
});

test("of two operators in two regions who take a conflict at once, one gets it; the other can take over", async () => {
  const [, id = ""] = ids;
  const operators = [
    { name: "ada", at: visitor },
    { name: "grace", at: new Visitor(nodes[1]?.url ?? "") },
  ];
  await passes(() => operators[1]?.at.page("take-conflict", { id }));
  const ready = await Promise.all(
    operators.map(async (one) => ({ ...one, form: await one.at.page("take-conflict", { id }) })),
  );
  const statuses = (await Promise.all(ready.map(({ name, at, form }) => at.submit(form, { name })))).map(
    ({ status }) => status,
  );
  assert.deepEqual(statuses.toSorted(), [200, 409]);
  const [winner, loser = ""] = [200, 409].map((status) => ready[statuses.indexOf(status)]?.name);
  await passes(async () => assert.equal((await visitor.page("take-conflict", { id })).facts["Taken by"], winner));
  (await visitor.submit(await visitor.page("take-conflict", { id }), { name: loser })).expect(200);
  await passes(async () => assert.equal(await workerOf(id), loser));
});

test("of two operators who close a conflict at once, one does, and the audit has only that one", async () => {
  const [, , id = ""] = ids;
  const form = await visitor.page("close-conflict", { id });
  const sent = [
    { ...CLOSE, name: "ada", verdict: "not-needed" },
    { ...CLOSE, name: "grace" },
  ];
  const statuses = (await Promise.all(sent.map((fields) => visitor.submit(form, fields)))).map(({ status }) => status);
  assert.deepEqual(statuses.toSorted(), [200, 409]);
  const winner = sent[statuses.indexOf(200)];
  await passes(async () => {
    const entries = (await auditOf(node, "close-conflict")).filter(({ target }) => target.includes(id));
    assert.deepEqual(
      entries.map(({ actor, target }) => [actor, target]),
      [[winner?.name, `conflict ${id}, ${winner?.verdict}`]],
    );
  });
});

test("the responses of a conflict are shown only on request", async () => {
  const [, , , id = ""] = ids;
  const bodiesIn = ({ html }: Reply) => BODIES.filter((body) => html.includes(body) || html.includes(btoa(body)));
  for (const path of ["todo", "take-conflict", "close-conflict", "show-response"]) {
    assert.deepEqual(bodiesIn(await visitor.page(path, { id })), [], path);
  }
  assert.deepEqual(bodiesIn(await visitor.submit(await visitor.page("show-response", { id }))), BODIES);
  await expectAudit(node, "show-response", [`ada: ticket 812: conflict ${id}`]);
});

test("a home is moved", async () => {
  const acting = async () => {
    const { homes } = await node.ctl("homes");
    return homes.filter(({ home }: Json) => home === "us").map((status: Json) => status.acting);
  };
  // The page shows the last sample, which may be from before the homes existed.
  const form = await visitor.page(await eventually(async () => (await visitor.page("regions")).links("Move us")[0]));
  await expectIncomplete(form, { region: "ap" }, { region: "" });
  assert.ok((await visitor.submit(form, { region: "nowhere" })).status >= 400);
  assert.deepEqual([await acting(), await auditOf(node, "move-home")], [["us", "us"], []]);
  (await visitor.submit(form, { region: "ap" })).expect(200, /moving to ap/);
  // In a cluster that has just started, a move takes up to 20 s.
  await passes(async () => assert.deepEqual(await acting(), ["ap", "ap"]), 90_000);
  assert.equal((await visitor.submit(form, { region: "eu", name: "grace" })).expect(409).facts["Acting region"], "ap");
  const signatures = (await auditOf(node, "move-home")).map(({ actor, reason }) => `${actor}: ${reason}`);
  assert.deepEqual([...new Set(signatures)], ["ada: ticket 812"]);
});

test("leaders are handed to a node of the same region", async () => {
  (await visitor.get("transfer-leaders", { node: "2" })).expect(400, /of this region/);
  await Promise.all(nodes.map((one) => one.stop()));
  [node] = await startCluster({ regions: ["eu"], nodesPerRegion: 3 });
  visitor = new Visitor(node.url);
  const leaders = async (): Promise<number[]> => (await node.ctl("status")).groups.map(({ leader }: Json) => leader);
  // Until the leaders are spread, they change by themselves.
  await passes(async () => assert.deepEqual(await leaders(), [1, 2]));
  const earlier = await leaders();
  const to = [3, 2, 1].find((id) => !earlier.includes(id));
  const form = await visitor.page("transfer-leaders", { node: `${to}` });
  await expectIncomplete(form, {});
  assert.deepEqual([await leaders(), await auditOf(node, "transfer-leaders")], [earlier, []]);
  (await visitor.submit(form)).expect(200);
  await passes(async () => assert.deepEqual(await leaders(), [to, to]), 5_000);
  const stale = (await visitor.submit(form, { name: "grace" })).expect(409);
  assert.equal(stale.facts["Leaders now"], `node ${to} of 2 partitions`);
  await expectAudit(node, "transfer-leaders", [`ada: ticket 812: node ${to}`]);
});
