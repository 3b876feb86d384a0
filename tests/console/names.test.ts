// Names that are made of markup, have the greatest length or run from right to left stay text, and break no layout.

import assert from "node:assert/strict";
import { test } from "node:test";
import { NEEDS_CHROMIUM, newPage } from "./support/browser.js";
import { startCluster } from "./support/nodes.js";
import { abandon, applyPolicies, reportTraffic, reuseKey, runTwice, untilShown } from "./support/scenes.js";
import {
  after,
  assertFaultless,
  at,
  heldList,
  keyView,
  resolveAllForm,
  resolveForm,
  sign,
  type View,
} from "./support/views.js";

/** Without spaces, which keys and client versions cannot have. Each context of HTML is closed first. */
const MARKUP = `"'></bdi></textarea><img/src=x/id=planted>&amp;`;
/** Hebrew and Arabic, and an override of the direction that is never ended. */
const RIGHT_TO_LEFT = "\u05e9\u05dc\u05d5\u05dd \u0645\u0631\u062d\u0628\u0627 \u202eabc";

/** Fills a text up to `bytes` with a wide letter, at which no line breaks. */
const filled = (text: string, bytes: number) => text + "W".repeat(bytes - Buffer.byteLength(text));

// The API takes only letters, digits and `._-` in tenants and checkpoints, and only ASCII in keys, endpoints and versions.
const tenant = filled("", 64);
const step = filled("step", 64);
const endpoint = filled(`POST /${MARKUP}`, 256);
const client_version = filled(MARKUP, 64);
const actor = filled(RIGHT_TO_LEFT + MARKUP, 128);
const reason = filled(MARKUP + RIGHT_TO_LEFT, 512);
const cause = filled(`exception ${MARKUP}`, 128);
const correlation_id = filled(MARKUP, 128);
const request = (name: string) => ({
  tenant,
  endpoint,
  client_version,
  correlation_id,
  key: filled(name + MARKUP, 255),
});

test("unusual names stay text, and break no layout", NEEDS_CHROMIUM, async () => {
  const [node] = await startCluster({ partitions: 1, tenants: "registered" });
  const signature = ["--actor", actor, "--reason", reason];
  await node.ctl("tenant", "create", tenant, "--home", "eu", "--max-keys", "4", ...signature);
  const policy = `endpoints = [${JSON.stringify(endpoint)}]\nseverity = "critical"\nowner = ${JSON.stringify(actor)}`;
  await applyPolicies(node, `[policy.${filled("p", 64).toLowerCase()}]\n${policy}`, actor, reason);
  const [unknown, twice] = [request("unknown"), { ...request("twice"), endpoint: filled(`PUT /${MARKUP}`, 256) }];
  const other = request("other");
  await Promise.all([
    abandon(node, unknown, step, cause),
    abandon(node, other, undefined, cause),
    reuseKey(node, request("reused")),
    runTwice(node, twice),
  ]);
  await untilShown(node, "", "OutcomesUnknown", "ConflictsOpen", "KeysReused", "QuotaNear");
  await reportTraffic(node, [
    { tenant, endpoint, with_key: 9, clients: [{ client_version, requests: 9, conflicts: 1 }] },
  ]);
  const [{ id }] = (await node.ctl("conflicts")).conflicts;
  await node.ctl("conflict", "take", id, "--actor", actor);

  const resolved = after(resolveForm(node, unknown), async (page) => {
    await page.getByLabel("Content type").fill("text/plain");
    await page.getByLabel("Body").fill(reason);
    await page.getByLabel("This cannot be undone").fill("no");
    await sign(page, actor, reason);
    const kept = ["Body", "Your name", "Reason"].map((label) => page.getByLabel(label).inputValue());
    assert.deepEqual(await Promise.all(kept), [reason, actor, reason]);
    await page.getByLabel("This cannot be undone").fill("resolve");
    await sign(page, actor, reason);
  });
  const allResolved = after(at(node, "resolve-all", { tenant, endpoint, cause }), async (page) => {
    await page.getByLabel("It did not run.").check();
    await page.getByLabel("This cannot be undone").fill("resolve");
    await sign(page, actor, reason);
    await untilShown(node, "todo", "Resolved 1 of 1 key.");
    await at(node, "todo")(page);
  });
  const stored = after(at(node, "show-response", { tenant, key: unknown.key }), (page) => sign(page, actor, reason));
  // In this order. Each view with the texts that it has to show.
  const expected: Record<string, [View, ...string[]]> = {
    now: [at(node, ""), tenant, endpoint, client_version],
    todo: [at(node, "todo"), tenant, endpoint, twice.key, actor],
    held: [heldList(node, unknown), endpoint, unknown.key, cause],
    story: [keyView(node, unknown), cause, correlation_id, step],
    endpoints: [at(node, "endpoints"), tenant, endpoint, client_version],
    endpoint: [at(node, "endpoints", { tenant, endpoint }), tenant, endpoint, client_version],
    tenants: [at(node, "tenants"), tenant],
    policies: [at(node, "policies"), endpoint, actor, reason],
    inventory: [at(node, "governance", { report: "inventory" }), tenant, endpoint, client_version],
    checklist: [at(node, "governance", { report: "check" }), tenant, endpoint],
    quarter: [at(node, "governance", { report: "report", tenant, endpoint }), tenant, endpoint],
    conflict: [at(node, "close-conflict", { id }), twice.key, actor],
    "resolve all": [resolveAllForm(node, unknown), tenant, endpoint],
    "of a cause": [at(node, "resolve-all", { tenant, cause }), cause],
    "all resolved": [allResolved, actor, reason],
    resolve: [resolveForm(node, unknown), tenant, unknown.key, cause, step],
    resolved: [resolved, "Resolved 1 key.", unknown.key],
    key: [keyView(node, unknown), endpoint],
    stored: [stored, reason],
    audit: [at(node, "audit"), actor, reason, unknown.key],
    "invalid time": [at(node, "keys", { tenant, cause: reason, since: reason }, 400)],
    "invalid tenant": [at(node, "keys", { tenant: reason, key: reason }, 400)],
  };
  const views = Object.fromEntries(Object.entries(expected).map(([name, [view]]) => [name, view]));
  await assertFaultless(views, [], async (page, name) => {
    assert.equal(await page.locator("#planted").count(), 0, name);
    const shown = (await page.locator("main").textContent()) ?? "";
    for (const text of expected[name]?.slice(1) ?? []) assert.ok(shown.includes(`${text}`), `${name} lacks ${text}`);
    assert.deepEqual(await page.evaluate(textsThatTurnOthers), [], name);
  });

  // The script inserts the same HTML when it refreshes.
  const page = await newPage();
  await at(node, "audit")(page);
  await node.ctl("tenant", "close", tenant, "--actor", actor, "--reason", `closed ${MARKUP}`);
  await page.getByText(`closed ${MARKUP}`).waitFor();
  assert.equal(await page.locator("#planted").count(), 0);
});

/** Runs in the page. Returns the elements whose override of the direction is not confined to the text of a user. */
function textsThatTurnOthers(): string[] {
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  const found: string[] = [];
  while (texts.nextNode()) {
    const { parentElement, textContent } = texts.currentNode;
    const isConfined = parentElement?.matches("bdi, pre, textarea, .command code");
    if (textContent?.includes("\u202e") && !isConfined) found.push(parentElement?.outerHTML ?? "");
  }
  return found;
}
