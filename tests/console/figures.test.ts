// The figures of the pages equal those of `holdfast ctl` and of /metrics, in three regions without traffic.

import assert from "node:assert/strict";
import { before, test } from "node:test";
import type { Json } from "./support/harness.js";
import { type Node, startCluster } from "./support/nodes.js";
import {
  applyPolicies,
  auditOf,
  CHARGES,
  complete,
  grant,
  inBatches,
  leaveUnknown,
  MAILS,
  names,
  POLICIES,
  passes,
  recordOf,
  reserve,
  runTwice,
  TENANT,
} from "./support/records.js";
import { Visitor } from "./support/visitor.js";

let nodes: Node[];
let node: Node;
let visitor: Visitor;
let policyFiles: [string, string];

/** As the pages write them. */
const count = (number: number) => number.toLocaleString("en-US");
const time = (unixMs: number) => `${new Date(unixMs).toISOString().slice(0, 19).replace("T", " ")} UTC`;
const fencing = ({ epoch, sequence }: Json) => `${epoch}.${sequence}`;
const bytes = (size: number) =>
  size < 10_240 ? `${size} B` : `${(Math.floor((size * 10) / 1_024) / 10).toFixed(1)} KiB`;
const sorted = (rows: unknown[][]) => rows.map((row) => row.join(" | ")).sort();

/** Returns a function that sums, over all nodes, the series of a metric that have all of the given labels. */
async function scrape(): Promise<(metric: string, ...labels: string[]) => number> {
  const lines = (await Promise.all(nodes.map((one) => one.metrics()))).join("\n").split("\n");
  return (metric, ...labels) =>
    lines
      .filter((line) => line.startsWith(`${metric}{`) && labels.every((label) => line.includes(label)))
      .reduce((sum, line) => sum + Number(line.split(" ").at(-1)), 0);
}

before(async () => {
  const cluster = await startCluster({ tenants: "registered" });
  [nodes, node, visitor] = [cluster, cluster[0], new Visitor(cluster[0].url)];
  await node.ctl(
    "tenant",
    "create",
    TENANT,
    "--home",
    "eu",
    "--max-keys",
    "1000",
    "--max-bytes",
    "1000KiB",
    "--reason",
    "contract 17",
  );
  await node.ctl("tenant", "create", "globex", "--home", "us", "--max-keys", "10", "--reason", "contract 18");
  policyFiles = [await applyPolicies(node), await applyPolicies(node, `${POLICIES}retention = "2h"\n`)];
  await leaveUnknown(node, names("lost", 6));
  await inBatches(names("order", 9), (key) => grant(node, key, { tenant: "globex", lease_ms: 600_000 }));
  await runTwice(node, names("mail", 105));
  await inBatches(names("paid", 12), async (key) =>
    complete(node, key, await grant(node, key, { client_version: "web/2" })),
  );
  // Each node answers another number of calls.
  for (const one of nodes) {
    for (const key of names("paid", 2 * one.id)) {
      await reserve(one, key, { client_version: "web/2" });
      await reserve(one, key, { client_version: "ios/1", fingerprint: "bb" });
    }
    await reserve(one, "lost-00000", { client_version: "ios/1" });
  }
});

test("Nodes equals ctl members", async () => {
  await passes(async () => {
    const expected = await inBatches(nodes, async (one) => {
      const { members, partitions } = await one.ctl("members");
      const { node_id, api, leader_of, behind } = members[0];
      return [
        `${node_id}${one === node ? " this node" : ""} ${api}`,
        one.region,
        "serves",
        `${leader_of} of ${partitions}`,
        `${behind}`,
      ];
    });
    const rows = (await visitor.page("nodes")).rows("Node");
    assert.deepEqual(
      rows.map((row) => [row.Node, row.Region, row.State, row["Leads partitions"], row["Entries behind"]]),
      expected,
    );
  });
});

test("Regions equals ctl homes", async () => {
  await passes(async () => {
    const { homes } = await node.ctl("homes");
    const expected = nodes.map(({ region }) => {
      const partitions: Json[] = homes.filter(({ home }: Json) => home === region);
      // On a busy machine, one partition alone may begin an epoch to shorten its home lease.
      const epochs = partitions.map(({ epoch }) => epoch);
      const range = new Set([Math.min(...epochs), Math.max(...epochs)]);
      return [region, ...new Set(partitions.map(({ acting }) => acting)), [...range].join(" to ")];
    });
    const page = await visitor.page("regions");
    const shown = page.rows("Home").map((row) => [row.Home, row["Acting region"], row.Epoch]);
    assert.deepEqual(sorted(shown), sorted(expected));
    const regions = page
      .rows("Acts for")
      .map((row) => [row.Region, row["Acts for"], row["In doubt if it were lost now"]]);
    const keys = "keys in progress, plus all that are held or lapsed";
    assert.deepEqual(sorted(regions), [`ap | ap | 0 ${keys}`, `eu | eu | 0 ${keys}`, `us | us | 9 ${keys}`]);
  });
});

test("Tenants equals ctl tenant list", async () => {
  await passes(async () => {
    const expected = (await node.ctl("tenant", "list")).tenants.map(({ tenant, keys, bytes: size, limits }: Json) => [
      tenant,
      limits.max_keys ? `${count(keys)} of ${count(limits.max_keys)}` : count(keys),
      limits.max_bytes ? `${bytes(size)} of ${bytes(limits.max_bytes)}` : bytes(size),
    ]);
    const rows = (await visitor.page("tenants")).rows("Quota");
    assert.deepEqual(sorted(rows.map((row) => [row.Tenant, row.Keys, row.Size])), sorted(expected));
    assert.match(`${rows[1]?.Keys}, ${rows[1]?.Quota}`, /^123 of 1,000, 12 % ?has room$/);
  });
});

test("a quota that fills in another region is shown, and is a finding", async () => {
  await passes(async () => {
    const { tenants } = await (nodes[1] as Node).ctl("tenant", "list");
    assert.equal(tenants.find(({ tenant }: Json) => tenant === "globex").keys, 9);
    const [row] = (await visitor.page("tenants")).rows("Quota");
    assert.equal(row?.Tenant, "globex");
    assert.match(row?.Quota ?? "", /^90 % ?near in region us$/);
    const finding = (await visitor.page("")).findings.find(({ runbook }) => runbook === "quota");
    assert.match(finding?.summary ?? "", /globex uses 90 % of its quota in region us/);
  });
});

test("To do equals ctl key list, in every region", async () => {
  for (const one of nodes) {
    await passes(async () => {
      const { keys } = await one.ctl("key", "list", TENANT, "--state", "outcome_unknown");
      const page = await new Visitor(one.url).page("todo");
      const oldest = Math.min(...keys.map((key: Json) => key.began_at_unix_ms));
      assert.deepEqual(
        page.rows("Held keys").map((row) => [row.Endpoint, row["Held keys"], row["Oldest request"]?.slice(-23)]),
        [[`${CHARGES} ${TENANT}`, count(keys.length), time(oldest)]],
      );
      const list = await new Visitor(one.url).page(page.links("Show the keys")[0] ?? "");
      assert.deepEqual(
        sorted(list.rows("Begun").map((row) => [row.Key, row.Endpoint, row.Cause, row.Begun])),
        sorted(keys.map((key: Json) => [key.key, key.endpoint, key.cause, time(key.began_at_unix_ms)])),
      );
      assert.match(page.text, /Unknown outcomes 6 /);
    });
  }
});

test("the conflicts equal ctl conflicts, oldest first, 100 on a page", async () => {
  const { conflicts } = await node.ctl("conflicts");
  const pages = await visitor.walk("todo", "Later conflicts");
  assert.deepEqual(
    pages.map((page) => page.rows("Taken by").length),
    [100, 5],
  );
  const shown = pages
    .flatMap((page) => page.rows("Taken by"))
    .map((row) => [row.Key, row.Endpoint, row.Found?.slice(-23)]);
  assert.deepEqual(
    sorted(shown),
    sorted(conflicts.map((open: Json) => [`${open.key} ${TENANT}`, MAILS, time(open.found_at_unix_ms)])),
  );
  const found = shown.map(([key]) => conflicts.find((open: Json) => key === `${open.key} ${TENANT}`).found_at_unix_ms);
  assert.deepEqual(
    found,
    found.toSorted((a, b) => a - b),
  );
  await passes(async () => assert.match((await visitor.page("todo")).text, /Conflicts 105 /));

  // The cursor holds while conflicts before it are closed.
  const first = conflicts.find((open: Json) => shown[0]?.[0] === `${open.key} ${TENANT}`);
  await node.ctl("conflict", "close", first.id, "--not-needed", "--reason", "no mail was sent");
  await passes(async () => assert.equal((await node.ctl("conflicts")).conflicts.length, 104));
  assert.deepEqual(
    (await visitor.page(`${pages[1]?.url}`)).rows("Taken by").map((row) => row.Key),
    shown.slice(100).map(([key]) => key),
  );
});

test("Keys equals ctl key show and key history", async () => {
  for (const key of ["lost-00001", "mail-00001", "mail-00002", "mail-00003", "paid-00001"]) {
    await passes(async () => {
      const [record, { history }] = [await recordOf(node, key), await node.ctl("key", "history", TENANT, key)];
      const page = await visitor.page("keys", { tenant: TENANT, key });
      const events = history.map((event: Json) => [
        time(event.at_unix_ms),
        event.kind,
        fencing(event.fencing),
        event.detail,
      ]);
      assert.deepEqual(
        page.rows("Event").map((row) => [row.Time, row.Event, row.Grant, row.Detail ?? ""]),
        events,
      );
      assert.ok(page.text.includes(record.state.replace("_", " ")));
      assert.equal(page.facts.Endpoint, record.endpoint);
      assert.ok(
        page.facts["Last grant"]?.startsWith(`attempt ${record.attempt}, fencing token ${fencing(record.fencing)},`),
      );
      assert.equal(page.facts.Expires, record.expires_at_unix_ms ? time(record.expires_at_unix_ms) : undefined);
    });
  }
});

test("Audit equals ctl audit of all regions", async () => {
  await node.ctl("tenant", "create", "initech", "--home", "us", "--reason", "contract 19");
  await grant(node, "lost", { tenant: "initech", lease_ms: 1_000 });
  await passes(async () => {
    await node.ctl("key", "resolve", "initech", "lost", "--not-executed", "--reason", "ticket 9");
    const lines = (await Promise.all(nodes.map((one) => auditOf(one)))).flat().map((entry) => JSON.stringify(entry));
    const all: Json[] = [...new Set(lines)].map((line) => JSON.parse(line));
    assert.ok(all.some(({ region, action }) => region === "us" && action === "resolve-key"));
    const entries = all.map((entry) => [
      time(entry.at_unix_ms),
      entry.actor,
      entry.action,
      `${entry.target} ${entry.detail}`.trim(),
      entry.reason,
      entry.region,
    ]);
    const rows = (await visitor.page("audit")).rows("Reason");
    const shown = rows.map((row) => [row.Time, row.By, row.Action, row.On, row.Reason, row.Region]);
    assert.deepEqual(sorted(shown), sorted(entries));
  });
});

test("Policies equals ctl policy list, lint, diff and explain", async () => {
  const page = await visitor.page("policies");
  const { revisions } = await node.ctl("policy", "list");
  assert.deepEqual(
    page.rows("Applied").map((row) => [row.Revision, row.Applied, row.By, row.Reason]),
    revisions.map((one: Json) => [
      `Revision ${one.revision}${one.holds ? " active" : ""}`,
      time(one.made_at_unix_ms),
      one.actor,
      one.reason,
    ]),
  );
  const { findings } = await node.ctl("policy", "lint", policyFiles[1]);
  assert.ok(findings.length > 0);
  assert.deepEqual(
    page.rows("Finding").map((row) => [row.Level, row.Policy, row.Finding?.split(" ").at(-1)]),
    findings.map((found: Json) => [found.level, found.policy, found.code]),
  );
  const { changes } = await node.ctl("policy", "diff", ...policyFiles);
  const change = (field: Json) =>
    `${field.field} from ${field.before} to ${field.now}${field.shortens ? " weaker" : ""}`;
  assert.deepEqual(
    page.rows("Change").map((row) => [row.Policy, row.Change]),
    changes.map(({ to, fields }: Json) => [to, fields.map(change).join(" ")]),
  );
  for (const endpoint of [CHARGES, MAILS]) {
    const { policy, fields } = await node.ctl("policy", "explain", endpoint, "--tenant", TENANT);
    const values = (...wanted: string[]) =>
      wanted.map((name) => fields.find(({ field }: Json) => field === name).value);
    const row = page.rows("Retention").find((one) => one.Endpoints === endpoint);
    assert.deepEqual(
      [row?.Policy, row?.Severity, row?.Stage, row?.["After the lease"]],
      [policy.name, ...values("severity", "stage", "on_lapse")],
    );
    const { facts } = await visitor.page("endpoints", { tenant: TENANT, endpoint });
    const words = ["Severity", "Stage", "Consistency", "After the lease"].map((name) => facts[name]?.split(":")[0]);
    assert.deepEqual(words, values("severity", "stage", "consistency", "on_lapse"));
  }
});

test("Endpoints equals the metrics of all nodes", async () => {
  await passes(async () => {
    const sum = await scrape();
    const expected = (...labels: string[]) => {
      const of = (outcome: string) => sum("holdfast_reserves_total", ...labels, `outcome="${outcome}`);
      const refused = of("") - of("granted") - of("replay") - of("mismatch") - of("in_progress");
      return [of(""), of("replay"), of("mismatch"), refused].map(count);
    };
    const shown = (row: Json) => [row?.Calls, row?.Replays, row?.["Reused keys"], row?.Refused];
    const endpoints = (await visitor.page("endpoints")).rows("Promise");
    for (const [endpoint, stored] of [
      [CHARGES, "18"],
      [MAILS, "105"],
    ]) {
      const row = endpoints.find((one) => one.Endpoint === `${endpoint} ${TENANT}`);
      assert.deepEqual(shown(row), expected(`tenant="${TENANT}"`, `endpoint="${endpoint}"`));
      assert.equal(row?.["Stored keys"]?.split(" ")[0], stored);
    }
    const clients = (await visitor.page("endpoints", { tenant: TENANT, endpoint: CHARGES })).rows("Client version");
    const of = (version: string) => shown(clients.find((row) => row["Client version"] === version));
    assert.deepEqual(of("web/2"), expected('client_version="web/2"'));
    assert.deepEqual(of("ios/1"), expected('client_version="ios/1"'));
    assert.deepEqual(of("ios/1"), ["15", "0", "12", "3"]);
  });
});

test("Now equals the metrics of all nodes", async () => {
  // Retries that wait for a running attempt are no latency of the store.
  await grant(node, "running", { lease_ms: 600_000 });
  await Promise.all(Array.from({ length: 20 }, () => reserve(node, "running", { wait_ms: 1_500 })));
  await passes(async () => {
    const [sum, { text }] = [await scrape(), await visitor.page("")];
    assert.equal(/Duplicates prevented ([\d,]+) in/.exec(text)?.[1], count(sum("holdfast_duplicates_prevented_total")));
    // The estimate of Prometheus: linear within the bucket that has the quantile.
    const bucket = (le: string) =>
      sum("holdfast_call_duration_seconds_bucket", 'method="reserve"', 'waits="no"', `le="${le}"`);
    const bounds = [
      ...new Set((await node.metrics()).match(/(?<=^holdfast_call_duration_seconds_bucket.*le=")[\d.]+/gm)),
    ];
    for (const [name, quantile] of [
      ["p50", 0.5],
      ["p99", 0.99],
    ] as const) {
      const rank = bucket("+Inf") * quantile;
      const at = bounds.findIndex((le) => bucket(le) >= rank);
      const [lower, upper] = [bounds[at - 1] ?? "0", bounds[at] ?? ""];
      const share = (rank - bucket(lower)) / (bucket(upper) - bucket(lower));
      const expectedMs = 1_000 * (Number(lower) + share * (Number(upper) - Number(lower)));
      const shownMs = Number(new RegExp(`([\\d.,]+) ms ${name}`).exec(text)?.[1]?.replace(",", ""));
      // The page rounds to two digits or more.
      assert.ok(Math.abs(shownMs / expectedMs - 1) <= 0.05, `${name} is ${shownMs} ms, not ${expectedMs} ms`);
    }
  });
});
