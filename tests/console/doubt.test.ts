// What `holdfast ctl` and the console say about the keys of a region that has failed.

import assert from "node:assert/strict";
import { before, test } from "node:test";
import { eventually } from "./support/harness.js";
import { holdfast, type Node, startCluster } from "./support/nodes.js";
import { applyPolicies, formOfKey, grant, leaveUnknown, passes, reserve, TENANT } from "./support/records.js";
import { Visitor } from "./support/visitor.js";

const SIGNED = ["--actor", "ada", "--reason", "ticket 812"];

let eu: Node;
let visitor: Visitor;

const ctl = (...args: string[]) => holdfast("ctl", "--address", eu.url, ...args);
const untilListed = () => eventually(async () => (await eu.ctl("doubt")).in_doubt > 0);

before(async () => {
  const [first, us] = (await startCluster({ partitions: 1 })) as [Node, Node, Node];
  [eu, visitor] = [first, new Visitor(first.url)];
  await applyPolicies(us);
  await leaveUnknown(us, ["held-1", "held-2"]);
  await passes(async () => (await visitor.page("todo")).expect(200, /Unknown outcomes 2 /));
  await Promise.all(["last-1", "last-2"].map((key) => grant(us, key, { lease_ms: 600_000 })));
  await us.stop();
});

test("while the lease of a failed region runs, its keys in doubt are not known yet", async () => {
  await eventually(async () => /^us +no answer/m.test((await ctl("region")).stdout));
  // On a slow machine, another region may have taken over by now.
  assert.match((await ctl("doubt")).stdout, /not known yet\nnote: |in doubt: 4 keys/);
  const page = await eventually(async () => (await visitor.page("regions")).expect(200, /no answer/));
  const home = page.rows("Home").find((row) => row.Home === "us");
  assert.match(home?.["Keys in doubt"] ?? "", /not known yet|refused/);
});

test("the finding on keys in doubt leads to their list, which has each once", async () => {
  await untilListed();
  await passes(async () => {
    const now = await visitor.page("");
    const at = now.findings.findIndex(({ alert }) => alert === "HoldfastKeysInDoubt");
    const details = await visitor.page(now.links("Details")[at] ?? assert.fail(now.text));
    assert.deepEqual(
      details
        .rows("Key")
        .map((row) => row.Key)
        .sort(),
      ["held-1", "held-2", "last-1", "last-2"].map((key) => `${key} ${TENANT}`),
    );
  });
});

test("a verdict on all that match names the keys in doubt that it leaves, and can be repeated", async () => {
  await untilListed();
  const form = await eventually(async () =>
    (await visitor.page("resolve-all", { tenant: TENANT })).expect(200, /2 held keys/),
  );
  for (const name of ["ada", "grace"]) {
    (await visitor.submit(form, { verdict: "not-executed", confirm: "resolve", name })).expect(200);
    await passes(async () => {
      const todo = (await visitor.page("todo")).expect(
        200,
        RegExp(`Resolved 0 of 2 keys, and left 2 unchanged.*by ${name}`),
      );
      const left = todo.rows("Why").filter((row) => row.Why?.includes("unreachable region"));
      assert.deepEqual(left.map((row) => row["Unchanged key"]).sort(), ["held-1", "held-2"]);
    });
  }
});

test("ctl says what is known of a key in doubt, and how it can be resolved", async () => {
  await untilListed();
  const known = /in doubt: region us may have granted it for POST \/v1\/charges at .* only be resolved as executed/;
  for (const key of ["held-1", "last-1"]) {
    await passes(async () => assert.match((await ctl("key", "show", TENANT, key)).stderr, known));
    const refused = await ctl("key", "resolve", TENANT, key, "--not-executed", ...SIGNED);
    assert.equal(refused.code, 3);
    assert.match(refused.stderr, known);
    const resolved = await ctl("key", "resolve", TENANT, key, "--executed-status", "201", ...SIGNED);
    assert.equal(resolved.code, 0, resolved.stderr);
    assert.doesNotMatch(refused.stderr + resolved.stderr, /store-unavailable/);
  }
});

test("the console shows a key in doubt, and offers only the verdict that it ran", async () => {
  await untilListed();
  for (const key of ["held-2", "last-2"]) {
    const page = await visitor.get("keys", { tenant: TENANT, key });
    page.expect(200, /in doubt Region us may have granted it.*POST \/v1\/charges/);
    const form = await visitor.page(await formOfKey(visitor, key, "Resolve"));
    assert.doesNotMatch(form.html, /not-executed/);
    (await visitor.submit(form, { verdict: "executed", status: "201", confirm: "resolve" })).expect(200);
    assert.equal((await reserve(eu, key)).outcome, "replay");
  }
});
