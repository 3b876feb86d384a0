// What a person on call does with held keys: reads their story, resolves all that match, and corrects a verdict.

import assert from "node:assert/strict";
import { before, test } from "node:test";
import { eventually, type Json, WAIT_LIMIT_MS } from "./support/harness.js";
import { type Node, startNode } from "./support/nodes.js";
import {
  applyPolicies,
  auditOf,
  CHARGES,
  complete,
  formOfKey,
  grant,
  HELD_LIST,
  inBatches,
  leaveUnknown,
  MAILS,
  names,
  passes,
  recordOf,
  reserve,
  TENANT,
} from "./support/records.js";
import { abandon, fail, type Request } from "./support/scenes.js";
import { type Fields, PAGES, type Reply, Visitor } from "./support/visitor.js";

const NOT_RUN = { verdict: "not-executed", confirm: "resolve" };
const RAN = { verdict: "executed", status: "201", content_type: "text/plain", body: "paid", confirm: "resolve" };
const POLICIES = `
[policy.logins]
endpoints = ["POST /v1/logins"]
severity = "critical"
response.outcome_only = true

[policy.customers]
endpoints = ["POST /v1/customers"]
severity = "critical"
response.leave_out = ["/name"]
`;

let node: Node;
let visitor: Visitor;

before(async () => {
  node = await startNode("--severity", "critical");
  visitor = new Visitor(node.url);
  await applyPolicies(node, POLICIES);
});

/** Lets a key become held. Returns the token of its grant. */
const hold = (key: string, details: Partial<Request> = {}, cause = "timeout", step?: string) =>
  abandon(node, { tenant: TENANT, endpoint: CHARGES, key, ...details }, step, cause);
const keyPage = (key: string, more: Fields = {}) => visitor.page("keys", { tenant: TENANT, key, ...more });
const formOf = async (key: string, link = "Resolve") => visitor.page(await formOfKey(visitor, key, link));
const untilReported = (text: RegExp) => passes(async () => (await visitor.page("todo")).expect(200, text));

/** The form that the list of held keys links to, or that of another state. */
async function formOfAll(filter: Fields): Promise<Reply> {
  const list = await visitor.page("keys", { state: "outcome_unknown", ...filter });
  return visitor.page(list.links("Resolve all that match")[0] ?? assert.fail(list.text));
}

async function keysIn(tenant: string, state: string): Promise<string[]> {
  return (await node.ctl("key", "list", tenant, "--state", state)).keys.map(({ key }: Json) => key).sort();
}

/** The reasons of the verdicts on the keys whose name, with its tenant, begins like this. */
async function reasonsOn(prefix: string): Promise<string[]> {
  const entries = await auditOf(node, "resolve-key");
  return entries.filter(({ target }) => target.startsWith(`key ${prefix}`)).map(({ reason }) => reason);
}

test("a held key tells its story; its path is shown only on a signed request, until it is erased or completed", async () => {
  const request = { method: "POST", path: "/v1/cards/ada-4242/charges?secret=s3cr3t" };
  await hold("erased-story", { request, correlation_id: "req-7" }, "exception TimeoutError");
  const token = await hold("completed-story", { request, correlation_id: "req-8" });
  const { facts } = await keyPage("erased-story");
  assert.deepEqual([facts.Cause, facts["Correlation id"]], ["exception TimeoutError", "req-7"]);
  assert.ok(Math.abs(Date.parse(facts.Begun ?? "") - Date.now()) < 600_000, facts.Begun);

  const forms = await Promise.all(["Resolve", "Show stored data"].map((link) => formOf("erased-story", link)));
  const pages = await inBatches([...PAGES, HELD_LIST], (path) => visitor.page(path), 1);
  for (const { html, url } of [...pages, ...forms, await keyPage("erased-story"), await formOfAll({ tenant: TENANT })])
    assert.doesNotMatch(html, /ada-4242/, url.href);
  const stored = async (key: string) =>
    (await visitor.submit(await visitor.page("show-response", { tenant: TENANT, key }))).expect(200);
  const shown = await stored("erased-story");
  assert.deepEqual(shown.facts, { Key: "erased-story", Path: "POST /v1/cards/ada-4242/charges", Begun: facts.Begun });
  assert.deepEqual(shown.links("Back"), [(await keyPage("erased-story")).url.href]);
  assert.equal((await auditOf(node, "show-response")).length, 1);

  (await visitor.submit(await formOf("erased-story", "Erase stored data"), { confirm: "erase" })).expect(200);
  await complete(node, "completed-story", token);
  for (const key of ["erased-story", "completed-story"])
    assert.doesNotMatch(`${(await stored(key)).text} ${(await keyPage(key)).text}`, /ada-4242|req-\d/, key);
  assert.equal((await keyPage("erased-story")).facts.Cause, "exception TimeoutError");
  assert.doesNotMatch(`${await node.metrics()} ${JSON.stringify(await auditOf(node))} ${node.log}`, /ada-4242/);
});

test("a key whose connection has broken is not said to be running", async () => {
  const token = await grant(node, "broken", { lease_ms: 600_000 });
  (await keyPage("broken")).expect(200, /in progress An attempt is running/);
  await node.call("extend", { tenant: TENANT, key: "broken", token, lease_ms: 600_000, cause: "disconnect" });
  assert.equal((await reserve(node, "broken")).outcome, "outcome_unknown");
  (await keyPage("broken")).expect(200, /in progress The attempt has ended without an outcome/);
});

test("all that match are counted first, and then resolved once, also if the form is sent again", async () => {
  const [tenant, matching] = ["outage", names("order", 120)];
  await hold("early", { tenant });
  const [early] = (await node.ctl("key", "list", tenant)).keys;
  await inBatches(matching, (key) => hold(key, { tenant }));
  await hold("mail", { tenant, endpoint: MAILS });
  await hold("thrown", { tenant }, "exception Error");
  await hold("partial", { tenant }, "timeout", "card-charged");
  await fail(node, { tenant, endpoint: CHARGES, key: "failed" });
  const since = new Date(early.began_at_unix_ms + 1).toISOString();
  const form = await formOfAll({ tenant, endpoint: CHARGES, cause: "timeout", since });
  form.expect(200, /Matching: 120 held keys\. Left out: 1 key with a checkpoint/);
  assert.deepEqual(form.rows("Keys"), [{ Endpoint: CHARGES, Keys: "120" }]);
  for (const gap of [{ confirm: "" }, { reason: "" }, { verdict: [] }, { ...RAN, status: "101" }] as Fields[])
    (await visitor.submit(form, { ...NOT_RUN, ...gap })).expect(400);
  assert.deepEqual(await reasonsOn(tenant), []);

  for (const reply of await Promise.all([1, 2].map(() => visitor.submit(form, NOT_RUN)))) reply.expect(200);
  await untilReported(/UTC: Resolved 120 of 120 keys\. The verdict is by ada: ticket 812/);
  assert.doesNotMatch((await visitor.submit(form, NOT_RUN)).expect(200).text, /\b0 keys/);
  (await visitor.submit(form, RAN)).expect(409, /Nothing was done/);
  for (const other of [{ name: "grace" }, { reason: "ticket 813" }])
    (await visitor.submit(form, { ...NOT_RUN, ...other })).expect(409, /Nothing was done/);
  assert.deepEqual(await keysIn(tenant, "released"), matching);
  assert.deepEqual(await keysIn(tenant, "outcome_unknown"), ["early", "mail", "partial", "thrown"]);
  assert.deepEqual(await keysIn(tenant, "failed"), ["failed"]);
  assert.deepEqual(await reasonsOn(tenant), Array(120).fill("ticket 812"));
  (await visitor.get(form.url.href)).expect(400, /No key matches/);
  (await visitor.get("resolve-all", { tenant: "no tenant" })).expect(400);
});

test("keys are selected only within one endpoint, and the form for all names each endpoint", async () => {
  const tenant = "mixed";
  await Promise.all([hold("charge", { tenant }), hold("mail", { tenant, endpoint: MAILS })]);
  const boxes = async (more: Fields) =>
    (await visitor.page("keys", { tenant, state: "outcome_unknown", ...more })).inputs("checkbox").key?.length;
  assert.deepEqual([await boxes({}), await boxes({ endpoint: MAILS })], [undefined, 1]);
  assert.deepEqual(
    (await formOfAll({ tenant })).rows("Keys"),
    [CHARGES, MAILS].map((Endpoint) => ({ Endpoint, Keys: "1" })),
  );
});

test("a verdict on all that match is refused if other keys match than were counted", async () => {
  const tenant = "changed";
  const [token] = await Promise.all([hold("late", { tenant }), hold("stays", { tenant })]);
  const form = await formOfAll({ tenant });
  // The number of keys is the same again.
  const envelope = { status: 201, headers: [], body_base64: "" };
  await node.call("complete", { tenant, key: "late", token, envelope });
  await hold("new", { tenant });
  const again = (await visitor.submit(form, RAN)).expect(409, /has changed since you looked.*2 held keys/);
  assert.deepEqual(await reasonsOn(tenant), []);
  (await visitor.submit(again, RAN)).expect(200);
  await untilReported(/Resolved 2 of 2 keys\./);
  const bodies = await inBatches(
    ["late", "new", "stays"],
    async (key) => (await reserve(node, key, { tenant })).envelope,
  );
  assert.deepEqual(
    bodies.map(({ body_base64 }) => atob(body_base64)),
    ["", "paid", "paid"],
  );
});

test("stored failures are resolved with the held keys, so that their retries run; a success stays", async () => {
  const tenant = "database";
  await inBatches(names("failed", 3), (key) => fail(node, { tenant, endpoint: CHARGES, key }));
  await hold("held", { tenant });
  const envelope = { status: 201, headers: [], body_base64: "" };
  await node.call("complete", { tenant, key: "paid", token: await grant(node, "paid", { tenant }), envelope });
  const form = (await formOfAll({ tenant, state: "failed" })).expect(200, /1 held key and 3 stored failures/);
  (await visitor.submit(form, NOT_RUN)).expect(200);
  await untilReported(/Resolved 4 of 4 keys\./);
  const retries = await inBatches([...names("failed", 3), "held", "paid"], (key) => reserve(node, key, { tenant }));
  assert.deepEqual(
    retries.map(({ outcome }) => outcome),
    [...Array(4).fill("granted"), "replay"],
  );
});

test("stored failures are a finding, and are counted and listed with the held keys", async () => {
  const own = await startNode("--severity", "critical");
  const guest = new Visitor(own.url);
  await inBatches(names("failed", 130), (key) => fail(own, { tenant: TENANT, endpoint: CHARGES, key }));
  (await guest.page("")).expect(200, /Nothing (is )?urgent.*130 requests with an unknown outcome/);
  await leaveUnknown(own, names("held", 100));
  await passes(async () => (await guest.page("")).expect(200, /needs? you now.*100 held keys, 130 stored failures/));
  const todo = await guest.page("todo");
  assert.deepEqual(
    todo.rows("Held keys").map((row) => [row["Held keys"], row["Stored failures"]]),
    [["100", "130"]],
  );
  const pages = await guest.walk(todo.links("Show the keys")[0] ?? assert.fail(), "Next");
  const listed = pages.flatMap((page) => page.rows("Key").map((row) => row.Key));
  assert.deepEqual(listed.sort(), [...names("failed", 130), ...names("held", 100)].sort());
  const form = await guest.page(pages[0]?.links("Resolve all that match")[0] ?? assert.fail());
  form.expect(200, /100 held keys and 130 stored failures.*Their causes differ/);
});

test("a period does not release a request that may have run, and names it", async () => {
  const tenant = "period";
  await fail(node, { tenant, endpoint: CHARGES, key: "first" });
  await hold("hanging", { tenant });
  const form = await formOfAll({ tenant, state: "unresolved", since: "1h" });
  (await visitor.submit(form.expect(200, /leaves out 2 keys that may have run in part/), NOT_RUN)).expect(200);
  await untilReported(/Resolved 0 of 2 keys, and left 2 unchanged.*hanging Its cause is.*first It may have been/);
  assert.deepEqual(await keysIn(tenant, "unresolved"), ["first", "hanging"]);
});

test("a key of an endpoint with a check says that the check is asked, and pages nobody yet", async () => {
  const [own, url] = [await startNode(), "http://127.0.0.1:9/check"];
  const guest = new Visitor(own.url);
  await applyPolicies(own, `[policy.charges]\nendpoints = ["${CHARGES}"]\nseverity = "critical"\ncheck = "${url}"`);
  await abandon(own, { tenant: TENANT, endpoint: CHARGES, key: "asked" }, undefined, "timeout");
  const page = await guest.page("keys", { tenant: TENANT, key: "asked" });
  assert.equal(page.expect(200, /Its check is asked until it answers/).facts.Check, url);
  (await guest.page("todo")).expect(200, /No key waits for a person.*asked about 1 held key/);
});

test("a form that is sent twice says that the key is resolved, unless its response was edited", async () => {
  for (const [key, verdict] of Object.entries({ "twice-ran": RAN, "twice-not-run": NOT_RUN })) {
    await hold(key);
    const form = await formOf(key);
    const replies = await Promise.all([1, 2].map(() => visitor.submit(form, verdict)));
    for (const reply of [...replies, await visitor.submit(form, verdict)]) reply.expect(200, /Resolved 1 key\./);
    for (const edit of [{ status: "200" }, { body: "refunded" }, { content_type: "text/html" }])
      (await visitor.submit(form, { ...RAN, ...edit })).expect(409, /not changed/);
    assert.deepEqual(await reasonsOn(`${TENANT}/${key}`), ["ticket 812"]);
  }
});

test("a verdict and a stored failure are corrected, each time with an audit entry; a success is not", async () => {
  await hold("wrong");
  (await visitor.submit(await formOf("wrong"), RAN)).expect(200);
  const correct = async (key: string, fields: Fields) =>
    visitor.submit(await formOf(key, "Correct the outcome"), fields);
  const outdated = await formOf("wrong", "Correct the outcome");
  (await correct("wrong", { ...RAN, body: "paid in part", reason: "second" })).expect(200, /Resolved 1 key/);
  (await visitor.submit(outdated, { ...NOT_RUN, name: "grace" })).expect(409, /not changed/);
  assert.equal(atob((await reserve(node, "wrong")).envelope.body_base64), "paid in part");
  (await correct("wrong", { ...NOT_RUN, reason: "third" })).expect(200, /It is now released/);
  (await correct("wrong", { ...NOT_RUN, reason: "again" })).expect(409, /has this verdict already/);
  (await correct("wrong", { ...RAN, reason: "fourth" })).expect(200, /It is now completed/);
  assert.deepEqual(await reasonsOn(`${TENANT}/wrong`), ["ticket 812", "second", "third", "fourth"]);
  (await keyPage("wrong")).expect(200, /resolved, and replaced.*ticket 812.*second.*third.*corrected: it ran.*fourth/);

  await fail(node, { tenant: TENANT, endpoint: CHARGES, key: "failed" });
  (await keyPage("failed")).expect(200, /failed It has failed.*Every retry gets the stored failure/);
  const list = await visitor.page("keys", { tenant: TENANT, state: "failed", cause: "500" });
  assert.equal(list.rows("Key").find(({ Key }) => Key === "failed")?.State, "failed");
  const form = await formOf("failed", "Correct the outcome");
  (await visitor.submit(form, NOT_RUN)).expect(200);
  await complete(node, "failed", await grant(node, "failed"), "paid by its retry");
  assert.deepEqual((await keyPage("failed")).links("Correct the outcome"), []);
  const { epoch, sequence } = (await recordOf(node, "failed")).fencing;
  for (const revision of [0, 1, 2, 3]) {
    const key = `${epoch}.${sequence}@${revision} ${TENANT} failed`;
    (await visitor.submit(form, { ...RAN, key })).expect(409, /not changed/);
  }
  assert.equal(atob((await reserve(node, "failed")).envelope.body_base64), "paid by its retry");
});

test("a first attempt that completes after the verdict and a retry is a finding that names the key", async () => {
  const late = await hold("ran-twice");
  (await visitor.submit(await formOf("ran-twice"), NOT_RUN)).expect(200);
  await complete(node, "ran-twice", await grant(node, "ran-twice"), "second");
  await complete(node, "ran-twice", late, "first");
  const details = await eventually(async () => {
    const now = await visitor.page("");
    const at = now.findings.findIndex(({ summary }) => summary.includes("ran-twice"));
    assert.equal(now.findings[at]?.alert, "HoldfastVerdictContradicted");
    return now.links("Details")[at];
  });
  assert.equal(details, (await keyPage("ran-twice")).url.href);
});

test("pages say what a retry gets if the response is erased, or its policy keeps it out of the store", async () => {
  const unavailable = (why: string) =>
    RegExp(`${why}[^.]*\\.?[^.]*(retry gets|retries will get) 409 replay-unavailable`, "i");
  await complete(node, "erased", await grant(node, "erased"));
  (await visitor.submit(await formOf("erased", "Erase stored data"), { confirm: "erase" })).expect(200);
  (await keyPage("erased")).expect(200, unavailable("was erased"));
  for (const [key, why] of Object.entries({ logins: "stores only the status", customers: "leaves members out" })) {
    await hold(key, { endpoint: `POST /v1/${key}` });
    const form = (await formOf(key)).expect(200, unavailable(why));
    for (const reply of [await visitor.submit(form, RAN), await visitor.submit(form, RAN), await keyPage(key)])
      reply.expect(200, unavailable("Its policy keeps"));
  }
});

test("a key that is not found names the likely cause, and blanks around a scope are trimmed", async () => {
  const command = /key show \S+ '?([^'\s]+)/.exec((await keyPage("order", { scope: "ada" })).text);
  const stored = command?.[1] ?? assert.fail("the page names no stored key");
  await complete(node, stored, await grant(node, stored));
  (await keyPage("order")).expect(200, /no record.*found only with that scope/);
  (await keyPage("order", { scope: "Ada" })).expect(200, /no record.*Check the scope/);
  (await keyPage("order", { scope: "ada", tenant: "acne" })).expect(200, /no record.*Check the tenant/);
  (await keyPage("order", { scope: "ada " })).expect(200, /Every retry of its caller gets the stored response/);
  const form = await visitor.page("erase", { tenant: TENANT });
  (await visitor.submit(form, { keys: "scope", scope: "ada ", confirm: "erase" })).expect(200, /Erased/);
  (await keyPage("order", { scope: "ada" })).expect(200, /was erased/);
});

test("a scope without a key lists nothing, and releases the keys of no other scope", async () => {
  const [tenant, scope] = ["scopes", "ada"];
  await hold("of-another-caller", { tenant });
  const list = await visitor.get("keys", { tenant, scope, state: "outcome_unknown" });
  assert.deepEqual(list.expect(400, /A scope finds only a single key/).links("Resolve all that match"), []);
  (await visitor.get("resolve-all", { tenant, scope })).expect(400, /A scope finds only a single key/);
  assert.equal((await reserve(node, "of-another-caller", { tenant })).outcome, "outcome_unknown");
});

test("an erased failure is no success, and a key in quotes or a reversed period names its mistake", async () => {
  await fail(node, { tenant: TENANT, endpoint: CHARGES, key: "erased-500" });
  (await visitor.submit(await formOf("erased-500", "Erase stored data"), { confirm: "erase" })).expect(200);
  assert.doesNotMatch((await keyPage("erased-500")).expect(200, /It has failed.*replay-unavailable/).text, /It ran/);
  const [unquoted] = (await keyPage('"erased-500"')).expect(200, /these quotes/).links("Look it up without them.");
  (await visitor.page(unquoted ?? assert.fail())).expect(200, /It has failed/);
  (await visitor.get("keys", { tenant: TENANT, since: "1h", until: "2h" })).expect(400, /period ends before/);
  (await visitor.get("keys", { tenant: TENANT, since: "2027-01-08 20:34:30" })).expect(400, /has no time zone/);
});

test("To do shows how far a run is", async () => {
  await leaveUnknown(node, names("many", 900));
  const form = (await formOfAll({ tenant: TENANT, cause: "silence" })).expect(200, /900 held keys/);
  (await visitor.submit(form, NOT_RUN)).expect(200);
  for (let [before, until] = [0, performance.now() + WAIT_LIMIT_MS]; before < 900;) {
    const { text } = await visitor.page("todo");
    const [, done, isRunning] = /Resolved (\d+) of 900 keys( so far)?\./.exec(text) ?? assert.fail(text);
    assert.ok(Number(done) >= before && performance.now() < until, text);
    assert.equal(Boolean(isRunning), Number(done) < 900);
    before = Number(done);
  }
  assert.equal((await reasonsOn(`${TENANT}/many`)).length, 900);
});
