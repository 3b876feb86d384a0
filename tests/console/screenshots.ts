// Takes the picture of the README and of docs/guides/console.md.

import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { newPage } from "./support/browser.js";
import { REPOSITORY } from "./support/harness.js";
import { withPalette } from "./support/png.js";
import { busyShop, keepOrdering } from "./support/scenes.js";
import { shopPages } from "./support/views.js";

test("the picture of the manual is taken", async () => {
  const shop = await busyShop();
  keepOrdering(shop.eu, 20);
  const page = await newPage({ viewport: { width: 1280, height: 300 } });
  await shopPages(shop).now?.(page);
  // The charts need a history.
  await page.getByText("2 min ago").first().waitFor({ timeout: 300_000 });
  const picture = await withPalette(page, await page.screenshot({ fullPage: true }));
  writeFileSync(join(REPOSITORY, "docs/guides/console.png"), picture);
});
