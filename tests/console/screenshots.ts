// Takes the pictures of docs/guides/console.md.

import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import type { Page } from "playwright-core";
import { newPage } from "./support/browser.js";
import { REPOSITORY } from "./support/harness.js";
import { withPalette } from "./support/png.js";
import { busyShop, keepOrdering, loseRegion } from "./support/scenes.js";
import { resolveForm, shopPages, type View } from "./support/views.js";

const FOLDER = join(REPOSITORY, "docs/guides/console");

async function save(page: Page, name: string, view: View | undefined): Promise<void> {
  await view?.(page);
  writeFileSync(join(FOLDER, `${name}.png`), await withPalette(page, await page.screenshot({ fullPage: true })));
}

test("the pictures of the manual are taken", async () => {
  mkdirSync(FOLDER, { recursive: true });
  const shop = await busyShop();
  keepOrdering(shop.eu, 20);
  const pages = shopPages(shop);
  const page = await newPage({ viewport: { width: 1280, height: 300 } });
  await pages.now?.(page);
  // The charts need a history.
  await page.getByText("2 min ago").first().waitFor({ timeout: 300_000 });
  for (const name of ["now", "todo", "nodes", "endpoints", "endpoint", "key", "tenants", "policies", "audit"]) {
    await save(page, name, pages[name]);
  }
  await save(page, "governance", pages.checklist);
  await save(page, "resolve", resolveForm(shop.eu, shop.unknown));
  await loseRegion(shop);
  await save(page, "regions", pages.regions);
});
