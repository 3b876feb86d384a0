// Puts many records of one tenant on a node, and reads what became of them.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { eventually, type Json, temporaryFolder } from "./harness.js";
import { holdfast, type Node } from "./nodes.js";
import * as scenes from "./scenes.js";
import type { Visitor } from "./visitor.js";

export const TENANT = "acme";
/** After a lapse, its outcome is unknown. */
export const CHARGES = "POST /v1/charges";
/** After a lapse, it is granted again. */
export const MAILS = "POST /v1/mails";
export const POLICIES = `
[policy.charges]
endpoints = ["${CHARGES}"]
severity = "critical"

[policy.mails]
endpoints = ["${MAILS}"]
severity = "medium"
on_lapse = "regrant"
consistency = "home"
`;

/** The page that lists the held charges. */
export const HELD_LIST = `keys?${new URLSearchParams({ tenant: TENANT, endpoint: CHARGES, state: "outcome_unknown" })}`;

/** Returns the file with the policies. */
export async function applyPolicies(node: Node, text = POLICIES): Promise<string> {
  const file = join(temporaryFolder(), "shop.toml");
  writeFileSync(file, text);
  assert.ok((await node.ctl("policy", "apply", file, "--shorten", "--reason", "ticket 17")).applied);
  return file;
}

/** `count` names that sort in their order. */
export function names(prefix: string, count: number): string[] {
  return Array.from({ length: count }, (_, at) => `${prefix}-${`${at}`.padStart(5, "0")}`);
}

/** Works on a few items at a time, and returns the results in their order. */
export async function inBatches<T, R>(items: T[], work: (item: T) => Promise<R>, size = 25): Promise<R[]> {
  const results: R[] = [];
  for (let at = 0; at < items.length; at += size)
    results.push(...(await Promise.all(items.slice(at, at + size).map(work))));
  return results;
}

/** Waits until the assertions of `check` hold. */
export async function passes(check: () => unknown, limitMs = 20_000): Promise<void> {
  await eventually(async () => {
    await check();
    return true;
  }, limitMs);
}

type Details = Partial<scenes.Request>;
const charge = (key: string, details: Details = {}) => ({ tenant: TENANT, key, endpoint: CHARGES, ...details });

export const reserve = (node: Node, key: string, details?: Details) => scenes.reserve(node, charge(key, details));
export const grant = (node: Node, key: string, details?: Details) => scenes.grant(node, charge(key, details));
export const complete = (node: Node, key: string, token: string, body?: string) =>
  scenes.complete(node, charge(key), token, body);

/** Lets leases on these keys lapse, and waits until their outcomes are unknown. */
export async function leaveUnknown(node: Node, keys: string[]): Promise<void> {
  await inBatches(keys, (key) => grant(node, key, { lease_ms: 1_000 }));
  await passes(async () => {
    const list = await node.ctl("key", "list", TENANT, "--state", "outcome_unknown", "--limit", "100000");
    const unknown = new Set(list.keys.map(({ key }: Json) => key));
    assert.deepEqual(
      keys.filter((key) => !unknown.has(key)),
      [],
    );
  }, 60_000);
}

/** Lets two attempts of each key complete, in a cluster of several regions. Returns the ids of the conflicts. */
export async function runTwice(node: Node, keys: string[], bodies = ["first", "second"]): Promise<string[]> {
  const attempts = await inBatches(keys, async (key) => ({
    key,
    late: await grant(node, key, { endpoint: MAILS, lease_ms: 1_000 }),
  }));
  await inBatches(attempts, async ({ key, late }) => {
    await complete(node, key, await grant(node, key, { endpoint: MAILS }), bodies[1]);
    await complete(node, key, late, bodies[0]);
  });
  return eventually(async () => {
    const { conflicts } = await node.ctl("conflicts");
    const ids = keys.map((key) => conflicts.find((open: Json) => open.key === key && open.ran.length > 0)?.id);
    return ids.every(Boolean) ? ids : undefined;
  });
}

export async function recordOf(node: Node, key: string): Promise<Json> {
  return (await node.ctl("key", "show", TENANT, key)).record;
}

/** The address of the form that the page of a key links to. */
export async function formOfKey(visitor: Visitor, key: string, link: string): Promise<string> {
  const page = await visitor.page("keys", { tenant: TENANT, key });
  return page.links(link)[0] ?? assert.fail(`no link ${link}: ${page.text}`);
}

/** The entries of `holdfast ctl audit`, with one action or all. */
export async function auditOf(node: Node, action?: string): Promise<Json[]> {
  const address = node.args.includes("--auth") ? `unix:${join(node.data, "admin.sock")}` : node.url;
  const { code, stdout, stderr } = await holdfast("ctl", "--address", address, "--output", "json", "audit");
  assert.equal(code, 0, stderr);
  const entries = stdout.split("\n").flatMap((line) => (line ? [JSON.parse(line)] : []));
  return entries.filter((entry) => action === undefined || entry.action === action);
}

/** Waits until the entries of an action are exactly these, in any order. Each is `ACTOR: REASON: TARGET`. */
export async function expectAudit(node: Node, action: string, expected: string[]): Promise<void> {
  await passes(async () => {
    const entries = (await auditOf(node, action)).map(({ actor, reason, target }) => `${actor}: ${reason}: ${target}`);
    assert.deepEqual(entries.sort(), expected.toSorted());
  }, 15_000);
}
