// The page Governance and its downloads show what `holdfast governance` shows.

import assert from "node:assert/strict";
import { before, test } from "node:test";
import { holdfast, type Node, startNode } from "./support/nodes.js";
import { applyPolicies, CHARGES, names, TENANT } from "./support/records.js";
import { reportTraffic } from "./support/scenes.js";
import { Visitor } from "./support/visitor.js";

const REPORTS = ["maturity", "inventory", "check", "report", "due"];
const OTHERS = names("POST /v1/thing", 120);

let node: Node;
let visitor: Visitor;

async function command(...words: string[]): Promise<string> {
  const { code, stdout, stderr } = await holdfast("governance", ...words, "--address", node.url);
  assert.ok(code <= 1 && stdout, stderr);
  return stdout;
}

/** Times depend on when a report is made. */
const withoutTimes = (text: string) => text.replace(/\d{4}-\d\d-\d\d[T ]\d\d:\d\d(:\d\dZ)?/g, "TIME");

before(async () => {
  node = await startNode();
  visitor = new Visitor(node.url);
  await applyPolicies(node);
  const others = OTHERS.map((endpoint) => ({ tenant: "globex", endpoint, with_key: 1 }));
  await reportTraffic(node, [{ tenant: TENANT, endpoint: CHARGES, with_key: 12_000, without_key: 345 }, ...others]);
});

test("every download equals the output of the command", async () => {
  for (const report of REPORTS) {
    const page = await visitor.page("governance", { report });
    assert.match(page.text, new RegExp(`holdfast governance ${report}$`));
    for (const format of ["Markdown", "JSON", "CSV"]) {
      const links = page.links(`Download as ${format}`);
      assert.ok(links.length > 0, `${report} has no ${format}`);
      for (const link of links) {
        const [file, table] = [await fetch(link), new URL(link).searchParams.get("table")];
        assert.match(file.headers.get("content-disposition") ?? "", /^attachment; filename="holdfast-[a-z_-]+\.\w+"$/);
        const printed = await command(report, "--output", format.toLowerCase(), ...(table ? ["--table", table] : []));
        assert.equal(withoutTimes(await file.text()), withoutTimes(printed), link);
      }
    }
  }
});

test("a table has 100 rows and a link to the others", async () => {
  const pages = await visitor.walk("governance?report=inventory", "Next");
  const rows = pages.map((page) => page.rows("with key"));
  assert.deepEqual([rows[0]?.length, rows[1]?.length], [100, 21]);
  assert.deepEqual([rows[0]?.[0]?.endpoint, rows[0]?.[0]?.requests], [CHARGES, "12,345"]);
});

test("a tenant narrows the page, its command and its downloads", async () => {
  const page = await visitor.page("governance", { report: "inventory", tenant: TENANT });
  assert.equal(page.rows("with key").length, 1);
  assert.match(page.text, new RegExp(`--tenant ${TENANT}$`));
  assert.doesNotMatch(await (await fetch(page.links("Download as JSON")[0] ?? "")).text(), /globex/);
});

test("wrong parameters are refused with what to do", async () => {
  (await visitor.get("governance", { report: "report", quarter: "Q4" })).expect(400, /2026Q4/);
  (await visitor.get("governance", { download: "pdf" })).expect(400, /md, json and csv/);
  (await visitor.get("governance", { download: "csv", table: 'a"\r\nb' })).expect(400, /use one of/);
  (await visitor.get("governance", { report: "policies" })).expect(404);
});
