// The actions of a single node: resolves keys, shows stored data, accepts a clock.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { before, test } from "node:test";
import { findProgram, type Json, needs } from "./support/harness.js";
import { type Node, startNode } from "./support/nodes.js";
import {
  auditOf,
  CHARGES,
  complete,
  expectAudit,
  formOfKey,
  grant,
  HELD_LIST,
  leaveUnknown,
  names,
  passes,
  recordOf,
  reserve,
  TENANT,
} from "./support/records.js";
import { type Fields, PAGES, type Reply, SIGNED, Visitor } from "./support/visitor.js";

const NOT_RUN = { verdict: "not-executed", confirm: "resolve" };
const RAN = { verdict: "executed", status: "201", content_type: "text/plain", body: "paid", confirm: "resolve" };
const [BATCH, RACED] = [names("batch", 101), names("raced", 10)];
const SECRETS = { body: "card 4242 4242", checkpoint: "charge ch_1042" };

let node: Node;
let visitor: Visitor;

before(async () => {
  node = await startNode("--severity", "critical");
  visitor = new Visitor(node.url);
  await storeSecrets(node);
  await leaveUnknown(node, BATCH);
  await leaveUnknown(node, [
    ...RACED,
    "not-run",
    "ran",
    "unsigned",
    "mistyped",
    "no-content",
    "completed-late",
    "granted-again",
    "mixed-1",
    "mixed-2",
  ]);
});

async function resolveForm(key: string): Promise<Reply> {
  return visitor.page(await formOfKey(visitor, key, "Resolve"));
}

/** The audit entries of a key, as name and reason. */
async function decisionsOn(...keys: string[]): Promise<string[][]> {
  const entries = await auditOf(node, "resolve-key");
  const on = (key: string) => entries.filter(({ target }) => target === `key ${TENANT}/${key}`);
  return keys.map((key) => on(key).map(({ actor, reason }) => `${actor}: ${reason}`));
}

/** Stores a response under the key `paid`, and a checkpoint under `paying`. */
async function storeSecrets(on: Node): Promise<void> {
  await complete(on, "paid", await grant(on, "paid"), SECRETS.body);
  const checkpoint = { name: "card-charged", data_base64: btoa(SECRETS.checkpoint) };
  const token = await grant(on, "paying", { lease_ms: 3_000 });
  await on.call("checkpoint", { tenant: TENANT, key: "paying", token, checkpoint });
}

function secretsIn({ html }: Reply): string[] {
  return Object.values(SECRETS).filter((secret) => html.includes(secret) || html.includes(btoa(secret)));
}

test("a key that did not run is granted to the next retry", async () => {
  const signed = { name: "Ада <b>", reason: 'לא רץ & "checked"' };
  (await visitor.submit(await resolveForm("not-run"), { ...NOT_RUN, ...signed })).expect(200, /Resolved 1 key/);
  assert.equal((await reserve(node, "not-run")).outcome, "granted");
  assert.deepEqual(await decisionsOn("not-run"), [[`${signed.name}: ${signed.reason}`]]);
  const [row] = (await visitor.page("audit")).rows("Reason");
  assert.deepEqual([row?.By, row?.Action, row?.Reason], [signed.name, "resolve-key", signed.reason]);
});

test("a key that ran replays the response that was typed", async () => {
  (await visitor.submit(await resolveForm("ran"), { ...RAN, body: "paid\r\nin full" })).expect(200, /Resolved 1 key/);
  const envelope = { status: 201, headers: [["content-type", "text/plain"]], body_base64: btoa("paid\nin full") };
  assert.deepEqual((await reserve(node, "ran")).envelope, envelope);
  assert.deepEqual(await decisionsOn("ran"), [["ada: ticket 812"]]);
});

test("a body that is not of its content type is refused", async () => {
  const form = await resolveForm("mistyped");
  const ran = { ...RAN, content_type: "application/json", body: "" };
  const mismatches: Fields[] = [
    {},
    { body: "paid" },
    { content_type: "Application/Problem+JSON; charset=utf-8", body: '{"paid":' },
    { content_type: "text/xml", body: "paid" },
  ];
  for (const fields of mismatches) (await visitor.submit(form, { ...ran, ...fields })).expect(400, /body is not/);
  assert.equal((await recordOf(node, "mistyped")).state, "outcome_unknown");
  const untyped = await visitor.submit(form, { ...ran, content_type: "", confirm: "" });
  assert.match(untyped.html, /name="content_type" value=""/);
  (await visitor.submit(untyped, { ...ran, content_type: "" })).expect(200, /It is now completed ?\. It ran\./);
  assert.deepEqual((await reserve(node, "mistyped")).envelope.headers ?? [], []);
  (await visitor.submit(await resolveForm("no-content"), { ...ran, status: "204" })).expect(200);
});

test("a form without a name, a reason, a verdict or the typed word changes nothing", async () => {
  const [form, record] = [await resolveForm("unsigned"), await recordOf(node, "unsigned")];
  const gaps: Fields[] = [
    { name: [] },
    { name: " " },
    { name: "a".repeat(1_000) },
    { reason: [] },
    { reason: " " },
    { confirm: [] },
    { confirm: "yes" },
    { verdict: [] },
    { status: "" },
    { status: "99" },
    { status: "100" },
    { status: "101" },
    { status: "102" },
    { status: "600" },
    { key: "no selection" },
  ];
  for (const gap of gaps)
    assert.equal((await visitor.submit(form, { ...RAN, ...gap })).status, 400, JSON.stringify(gap));
  assert.deepEqual(await recordOf(node, "unsigned"), record);
  assert.deepEqual(await decisionsOn("unsigned"), [[]]);
  // The form that comes back with a refusal can be sent.
  (await visitor.submit(await visitor.submit(form, { ...RAN, confirm: "" }), RAN)).expect(200);
});

test("100 keys are resolved at once, each with its own entry and result; 101 are refused", async () => {
  const pages = await visitor.walk(HELD_LIST, "Next");
  const token = pages[0]?.inputs("hidden").token ?? [];
  const selected = pages.flatMap((page) => page.inputs("checkbox").key ?? []).filter((key) => key.includes("batch"));
  assert.equal(selected.length, 101);
  (await visitor.post("resolve", { token, key: selected })).expect(400, /1 to 100 keys/);
  const form = (await visitor.post("resolve", { token, key: selected.slice(0, 100) })).expect(200, /Resolve 100 keys/);
  (await visitor.submit(form, { ...NOT_RUN, key: selected })).expect(400, /1 to 100 keys/);
  assert.deepEqual((await decisionsOn(...BATCH)).flat(), []);

  const keys = selected.map((value) => value.split(" ")[2] ?? "");
  const results = (await visitor.submit(form, NOT_RUN)).expect(200, /Resolved 100 keys/).rows("Result");
  assert.deepEqual(
    results.map((row) => row.Key),
    keys.slice(0, 100),
  );
  for (const row of results) assert.match(row.Result ?? "", /^resolved.*released/);
  assert.deepEqual(await decisionsOn(...keys), [...Array(100).fill(["ada: ticket 812"]), []]);
  const released = (await node.ctl("key", "list", TENANT, "--state", "released")).keys.map(({ key }: Json) => key);
  assert.deepEqual(released.sort(), keys.slice(0, 100).sort());
  const left = (await visitor.page(HELD_LIST)).rows("Key").filter((row) => row.Key?.startsWith("batch"));
  assert.deepEqual(
    left.map((row) => row.Key),
    [keys[100]],
  );
});

test("a key that has changed since its form was shown gets 409, with what holds now", async () => {
  const [late, again] = [await resolveForm("completed-late"), await resolveForm("granted-again")];
  await node.ctl("key", "resolve", TENANT, "completed-late", "--executed-status", "200", "--reason", "by ctl");
  (await visitor.submit(late, NOT_RUN)).expect(409, /not changed.*It is now completed/);
  assert.equal((await reserve(node, "completed-late")).outcome, "replay");

  // Its state is the same again, but that of another attempt.
  await node.ctl("key", "resolve", TENANT, "granted-again", "--not-executed", "--reason", "by ctl");
  await leaveUnknown(node, ["granted-again"]);
  (await visitor.submit(again, NOT_RUN)).expect(409, /not changed.*It is now outcome unknown/);
  assert.doesNotMatch(`${await decisionsOn("completed-late", "granted-again")}`, /ada/);
});

test("of several keys, only the one that has changed is left", async () => {
  const [first, second] = [await resolveForm("mixed-1"), await resolveForm("mixed-2")];
  const key = [first, second].flatMap((form) => form.inputs("hidden").key ?? []);
  (await visitor.submit(first, { ...RAN, name: "grace" })).expect(200);
  const results = (await visitor.submit(second, { ...NOT_RUN, key })).expect(409, /Resolved 1 of 2/).rows("Result");
  assert.deepEqual(
    results.map((row) => /^(not changed|resolved)/.exec(row.Result ?? "")?.[0]),
    ["not changed", "resolved"],
  );
  assert.deepEqual(await decisionsOn("mixed-1", "mixed-2"), [["grace: ticket 812"], ["ada: ticket 812"]]);
});

test("two operators resolve one key at once: one does, the other gets 409", async () => {
  const verdicts = [
    [RAN, NOT_RUN],
    [NOT_RUN, RAN],
    [RAN, RAN],
    [NOT_RUN, NOT_RUN],
  ];
  for (const [round, key] of RACED.entries()) {
    const form = await resolveForm(key);
    const sent = ["ada", "grace"].map((name, at) => ({ ...NOT_RUN, ...verdicts[round % verdicts.length]?.[at], name }));
    const statuses = (await Promise.all(sent.map((fields) => visitor.submit(form, fields)))).map(
      ({ status }) => status,
    );
    assert.deepEqual(statuses.toSorted(), [200, 409], sent.map(({ verdict }) => verdict).join(" and "));
    const winner = sent[statuses.indexOf(200)];
    assert.equal((await recordOf(node, key)).state, winner?.verdict === "executed" ? "completed" : "released");
    assert.deepEqual(await decisionsOn(key), [[`${winner?.name}: ticket 812`]]);
  }
});

test("no page has stored data; a signed request shows it, and is in the audit", async () => {
  await passes(async () => (await resolveForm("paying")).expect(200, /card-charged/));
  const forms = await Promise.all(["paid", "paying"].map((key) => formOfKey(visitor, key, "Show stored data")));
  const details = ["paid", "paying"].map((key) => `keys?tenant=${TENANT}&key=${key}`);
  details.push(`endpoints?tenant=${TENANT}&endpoint=${CHARGES}`, await formOfKey(visitor, "paying", "Resolve"));
  for (const path of [...PAGES, HELD_LIST, ...details, ...forms])
    assert.deepEqual(secretsIn(await visitor.page(path)), [], path);

  for (const [at, secret] of Object.values(SECRETS).entries()) {
    const form = await visitor.page(forms[at] ?? "");
    assert.deepEqual(secretsIn(await visitor.page("show-response", { ...form.inputs("hidden"), ...SIGNED })), []);
    for (const gap of [{ name: "" }, { reason: "" }])
      assert.deepEqual(secretsIn((await visitor.submit(form, gap)).expect(400)), []);
    assert.deepEqual(secretsIn((await visitor.submit(form)).expect(200)), [secret]);
  }
  await expectAudit(node, "show-response", [
    `ada: ticket 812: key ${TENANT}/paid`,
    `ada: ticket 812: key ${TENANT}/paying`,
  ]);
});

test("stored data of a key and of a tenant is erased after a confirmation, and that is in the audit", async () => {
  const own = await startNode();
  const eraser = new Visitor(own.url);
  await storeSecrets(own);
  const shown = async (key: string) =>
    secretsIn(await eraser.submit(await eraser.page("show-response", { tenant: TENANT, key })));
  const ofKey = await eraser.page(await formOfKey(eraser, "paid", "Erase stored data"));
  (await eraser.submit(ofKey)).expect(400, /type erase/);
  assert.deepEqual(await shown("paid"), [SECRETS.body]);
  (await eraser.submit(ofKey, { confirm: "erase" })).expect(200, /Erased/);
  const ofTenant = await eraser.page((await eraser.page("tenants")).links("Erase")[0] ?? "");
  for (const unclear of [{}, { keys: "scope" }, { keys: "all", scope: "ada" }] as Fields[])
    (await eraser.submit(ofTenant, { confirm: "erase", ...unclear })).expect(400);
  assert.deepEqual([await shown("paid"), await shown("paying")], [[], [SECRETS.checkpoint]]);
  (await eraser.submit(ofTenant, { confirm: "erase", keys: "all" })).expect(200, /Erased/);
  assert.deepEqual(await shown("paying"), []);
  await expectAudit(own, "erase", [`ada: ticket 812: key ${TENANT}/paid`, `ada: ticket 812: tenant ${TENANT}`]);
  await own.stop();
});

test("a clock that is accepted moves log time", needs(findProgram("faketime"), "faketime"), async () => {
  const late = await startNode();
  const atLate = new Visitor(late.url);
  const held = async () => (await late.ctl("status")).groups.map((group: Json) => group.clock_held);
  const alerts = async () => (await atLate.page("")).findings.map(({ alert, runbook }) => `${alert} ${runbook}`);
  (await atLate.get("accept-clock")).expect(409, /not stopped/);
  await late.stop("SIGTERM");
  // The command faketime stays as the parent and does not forward signals, so only its library is used.
  const library = execFileSync("faketime", ["-m", "-f", "+0", "printenv", "LD_PRELOAD"], { encoding: "utf8" });
  late.env = { LD_PRELOAD: library.trim(), FAKETIME: "+150m", FAKETIME_DONT_FAKE_MONOTONIC: "1" };
  await late.start();
  await passes(async () => assert.deepEqual(await alerts(), ["HoldfastClockHeld held-clock"]));

  const form = await atLate.page((await atLate.page("nodes")).links("Accept the clock")[0] ?? "");
  form.expect(200, /jump ahead by 2 h/);
  for (const gap of [{ name: "" }, { reason: "" }, { confirm: "" }])
    (await atLate.submit(form, { confirm: "accept", ...gap })).expect(400);
  assert.deepEqual(await held(), [true, true, true, true]);
  (await atLate.submit(form, { confirm: "accept" })).expect(200);
  assert.deepEqual(await held(), [false, false, false, false]);
  for (const group of (await late.ctl("status")).groups) assert.ok(group.log_time_unix_ms > Date.now() + 7_200_000);
  (await atLate.submit(form, { confirm: "accept", name: "grace" })).expect(409, /not stopped/);
  const signatures = (await auditOf(late, "accept-clock")).map(({ actor, reason }) => `${actor}: ${reason}`);
  assert.deepEqual([...new Set(signatures)], ["ada: ticket 812"]);
});
