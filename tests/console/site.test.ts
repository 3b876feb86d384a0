// The site of the manual, in the browser that the console's tests have: its two books, and its widest tables.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { before, describe, test } from "node:test";
import { pathToFileURL } from "node:url";
import type { Page } from "playwright-core";
import { NEEDS_CHROMIUM, newPage } from "./support/browser.js";
import { atEnd, REPOSITORY } from "./support/harness.js";

const SEARCHES = {
  quickstart: "index.html",
  "region down": "operations/lost-region.html",
  guarantees: "guides/failures.html",
};

describe("the site", NEEDS_CHROMIUM, () => {
  let site: URL;
  let page: Page;

  before(async () => {
    const builds = mkdtempSync(join(tmpdir(), "holdfast-site-"));
    atEnd(() => rmSync(builds, { recursive: true }));
    execFileSync("make", ["site", `BUILDS=${builds}`], { cwd: REPOSITORY, stdio: "pipe" });
    site = pathToFileURL(join(builds, "site/"));
    page = await newPage({ viewport: { width: 1280, height: 800 } });
  });

  for (const [words, wanted] of Object.entries(SEARCHES)) {
    test(`has ${wanted} among the first results for "${words}"`, async () => {
      await page.goto(`${site}index.html?search=${encodeURIComponent(words)}`);
      const results = page.locator("#mdbook-searchresults a");
      await results.first().waitFor();
      const links = await results.evaluateAll((all) => all.slice(0, 5).map((link) => link.getAttribute("href")));
      const found = links.map((link) => link?.replace(/\?.*/, ""));
      assert.ok(found.includes(wanted), found.join(", "));
    });
  }

  test("has the internals only in the contents and the search of their own book", async () => {
    for (const book of ["", "internals/"]) {
      await page.goto(`${site}${book}index.html?search=epoch`);
      for (const list of ["#mdbook-searchresults", "#mdbook-sidebar"]) {
        const links = page.locator(`${list} a[href]`);
        await links.first().waitFor();
        for (const target of await links.evaluateAll((all) => all.map((link) => (link as HTMLAnchorElement).href))) {
          assert.equal(target.startsWith(`${site}internals/`), book !== "", target);
        }
      }
    }
  });

  for (const name of ["reference/configuration", "internals/conformance"]) {
    test(`shows all columns of ${name} at 1,280 px`, async () => {
      await page.goto(`${site}${name}.html`);
      const tables = page.locator(".table-wrapper");
      const hidden = await tables.evaluateAll((all) => all.map((table) => table.scrollWidth - table.clientWidth));
      assert.equal(Math.max(...hidden), 0);
    });
  }
});
