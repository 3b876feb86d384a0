// Lists have 100 rows, and their cursors lose and repeat nothing. `figures.test.ts` has that of conflicts.

import assert from "node:assert/strict";
import { before, test } from "node:test";
import type { Json } from "./support/harness.js";
import { holdfast, type Node, startNode } from "./support/nodes.js";
import {
  auditOf,
  complete,
  grant,
  HELD_LIST,
  inBatches,
  leaveUnknown,
  MAILS,
  names,
  passes,
  TENANT,
} from "./support/records.js";
import { type Reply, Visitor } from "./support/visitor.js";

const UNKNOWN = names("lost", 250);
const TENANTS = names("shop", 130);

let node: Node;
let visitor: Visitor;

/** The first word of a column's cells, page by page. */
const column = (pages: Reply[], head: string) =>
  pages.map((page) => page.rows(head).map((row) => row[head]?.split(" ")[0] ?? ""));
const lengths = (pages: unknown[][]) => pages.map((page) => page.length);

before(async () => {
  node = await startNode("--severity", "critical");
  visitor = new Visitor(node.url);
  await inBatches(TENANTS, (tenant) => grant(node, "order-1", { tenant, lease_ms: 600_000 }));
  await complete(node, "sent", await grant(node, "sent", { endpoint: MAILS }));
  await grant(node, "sending", { endpoint: MAILS, lease_ms: 600_000 });
  await leaveUnknown(node, UNKNOWN);
});

test("ctl key list filters by state and endpoint, and says when its limit cuts the list", async () => {
  const list = async (...flags: string[]) => {
    const { keys, complete } = await node.ctl("key", "list", TENANT, ...flags);
    return { keys: keys.map(({ key }: Json) => key).sort(), complete };
  };
  const cases: [string[], string[]][] = [
    [[], [...UNKNOWN, "sending", "sent"]],
    [["--state", "outcome_unknown"], UNKNOWN],
    [["--state", "unfinished"], UNKNOWN],
    [["--state", "in_progress"], ["sending"]],
    [["--state", "released"], []],
    [
      ["--endpoint", MAILS],
      ["sending", "sent"],
    ],
    [["--endpoint", MAILS, "--state", "completed"], ["sent"]],
    [["--endpoint", "POST /v1/mail"], []],
  ];
  for (const [flags, keys] of cases) assert.deepEqual(await list(...flags), { keys, complete: true }, flags.join(" "));
  for (const limit of [1, 100, 251]) {
    const { keys, complete } = await list("--limit", `${limit}`);
    assert.deepEqual([keys.length, new Set(keys).size, complete], [limit, limit, false]);
  }
  const text = (...args: string[]) => holdfast("ctl", "--address", node.url, "key", "list", ...args);
  assert.match(
    (await text(TENANT, "--state", "in_progress")).stdout,
    /^key +state +fencing +begun .*\nsending +in_progress +1\.\d+ +\S+Z +POST \/v1\/mails *\n$/,
  );
  assert.match((await text(TENANT, "--limit", "1")).stdout, /raise --limit/);
  assert.match((await text("other")).stdout, /no key matches/);
  for (const flags of [
    ["--limit", "0"],
    ["--state", "lost"],
    ["--state", "held"],
  ])
    assert.equal((await text(TENANT, ...flags)).code, 2);
});

test("a key in progress is called held only in JSON, and no filter or metric has that name", async () => {
  const ctl = (...args: string[]) => holdfast("ctl", "--address", node.url, ...args);
  (await visitor.get(`/v1/keys/${TENANT}`, { state: "held" })).expect(400);
  (await visitor.get("keys", { tenant: TENANT, state: "held" })).expect(400, /no such state/);
  assert.doesNotMatch(`${await node.metrics()} ${JSON.stringify(await node.ctl("status"))}`, /held_keys/);
  assert.equal((await node.ctl("key", "list", TENANT, "--state", "in_progress")).keys[0].state, "held");
  assert.match((await ctl("key", "show", TENANT, "sending")).stdout, /^state +in_progress$/m);
  assert.doesNotMatch((await ctl("status")).stdout, /held keys/);
  const page = await visitor.page("keys", { tenant: TENANT, state: "in_progress" });
  assert.deepEqual(column([page], "Key"), [["sending"]]);
  assert.equal(page.rows("Key")[0]?.State, "in progress");
});

test("Keys lists and filters as ctl key list does, and counts on other pages lead there", async () => {
  const listed = async (path = "") => column(await visitor.walk(path, "Next"), "Key");
  const [all] = (await visitor.page("tenants")).links("252");
  assert.deepEqual(lengths(await listed(all)), [100, 100, 52]);
  assert.deepEqual((await visitor.page("keys")).links(TENANT), [all]);
  assert.deepEqual((await listed(`${all}&state=unfinished`)).flat().sort(), UNKNOWN);
  const [mails] = (await visitor.page("endpoints", { tenant: TENANT, endpoint: MAILS })).links("2 keys");
  assert.deepEqual((await listed(mails)).flat().sort(), ["sending", "sent"]);
  assert.deepEqual(await listed(`${mails}&state=in_progress`), [["sending"]]);
  (await visitor.get("keys", { tenant: TENANT, state: "lost" })).expect(400, /no such state/);
});

test("Tenants and Endpoints list each once", async () => {
  assert.deepEqual(lengths(column(await visitor.walk("tenants", "Next"), "Tenant")), [100, 31]);
  assert.deepEqual(
    column(await visitor.walk("tenants", "Next"), "Tenant")
      .flat()
      .sort(),
    [TENANT, ...TENANTS],
  );
  await passes(async () => {
    const pages = (await visitor.walk("endpoints", "Next")).map((page) =>
      page.rows("Promise").map((row) => row.Endpoint),
    );
    assert.deepEqual([lengths(pages), new Set(pages.flat()).size], [[100, 32], 132]);
  });
});

test("To do counts the held keys, and their list has each once, also if keys are resolved between two pages", async () => {
  await passes(async () => assert.match((await visitor.page("todo")).text, /Unknown outcomes 250 /));
  const list = HELD_LIST.replace("outcome_unknown", "unresolved");
  assert.deepEqual((await visitor.page("todo")).links("Show the keys"), [`${node.url}/console/${list}`]);
  const pages = await visitor.walk(list, "Next");
  const shown = column(pages, "Key");
  assert.deepEqual([lengths(shown), shown.flat().sort()], [[100, 100, 50], UNKNOWN]);

  const [first, second] = pages as [Reply, Reply];
  const form = await visitor.post("resolve", {
    ...first.inputs("hidden"),
    key: first.inputs("checkbox").key?.slice(0, 30) ?? [],
  });
  (await visitor.submit(form, { verdict: "not-executed", confirm: "resolve" })).expect(200);
  assert.deepEqual(column(await visitor.walk(`${second.url}`, "Next"), "Key"), shown.slice(1));
});

test("Audit lists each entry of all partitions once, newest first, also if entries are added between two pages", async () => {
  const resolve = (some: Json[]) =>
    inBatches(some, ({ key, fencing }) =>
      node.call("resolve", {
        tenant: TENANT,
        key,
        fencing,
        verdict: "not_executed",
        actor: "ada",
        reason: `of ${key}`,
      }),
    );
  const { keys } = await node.ctl("key", "list", TENANT, "--state", "outcome_unknown");
  await resolve(keys.slice(10));
  const entries = await auditOf(node);
  assert.deepEqual([entries.length, new Set(entries.map(({ partition }) => partition)).size], [240, 4]);
  const targets = (pages: Reply[]) =>
    pages.map((page) => page.rows("On").map((row) => row.On?.split(" ", 2).join(" ")));
  const pages = await visitor.walk("audit", "Older");
  const shown = targets(pages);
  assert.deepEqual([lengths(shown), shown.flat().sort()], [[100, 100, 40], entries.map(({ target }) => target).sort()]);
  const times = shown.flat().map((name) => entries.find(({ target }) => target === name).at_unix_ms);
  assert.deepEqual(
    times,
    times.toSorted((a, b) => b - a),
  );

  await resolve(keys.slice(0, 10));
  assert.deepEqual(targets(await visitor.walk(`${pages[1]?.url}`, "Older")), shown.slice(1));
});

test("a cursor that makes no sense gets a page or 400", async () => {
  for (const path of ["todo", "keys", "tenants", "endpoints", "nodes", "audit"]) {
    for (const value of ["-1", "x", "1.2", "18446744073709551615", "1.99999.18446744073709551615"]) {
      const { status } = await visitor.get(path, {
        from: value,
        after: value,
        before: value,
        ...(path === "keys" && { tenant: TENANT }),
      });
      assert.ok([200, 400].includes(status), `${path} with ${value} has status ${status}`);
    }
  }
});
