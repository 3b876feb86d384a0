// Every page, form and runbook in every state and on every screen: checked as in pages.test.ts, and saved as a picture.

import { join } from "node:path";
import { test } from "node:test";
import { NEEDS_CHROMIUM, type Screen, show } from "./support/browser.js";
import { findProgram, needs, soakFolder } from "./support/harness.js";
import { startNode } from "./support/nodes.js";
import { busyShop, heldClock, keepOrdering, loseRegion } from "./support/scenes.js";
import {
  assertFaultless,
  at,
  loginViews,
  runbooks,
  sections,
  shopForms,
  shopPages,
  type Views,
} from "./support/views.js";

const SCREENS = [1280, 390].flatMap((width): Screen[] => [
  [width, "light"],
  [width, "dark"],
]);

function examine(scene: string, views: Views): Promise<void> {
  const folder = soakFolder("console-pictures");
  return assertFaultless(views, SCREENS, async (page, name) => {
    for (const screen of SCREENS) {
      await show(page, screen);
      await page.screenshot({ path: join(folder, `${scene}-${name}-${screen.join("-")}.png`), fullPage: true });
    }
  });
}

test("an empty node, its runbooks and its login", NEEDS_CHROMIUM, async (t) => {
  const node = await startNode();
  await t.test("pages", () => examine("empty", sections(node)));
  await t.test("runbooks", () => examine("runbook", runbooks(node)));
  await t.test("login", async () => examine("empty", loginViews(await startNode("--auth"))));
});

const hasPrograms = findProgram("chromium") && findProgram("faketime");

test("a node with a held clock", needs(hasPrograms, "chromium and faketime"), async () => {
  const node = await heldClock();
  await examine("held", { now: at(node, ""), nodes: at(node, "nodes"), "accept-clock": at(node, "accept-clock") });
});

test("a shop in three regions", NEEDS_CHROMIUM, async (t) => {
  const shop = await busyShop();
  keepOrdering(shop.eu, 3);
  const views = { ...shopPages(shop), ...shopForms(shop) };
  await t.test("busy", () => examine("busy", views));
  await loseRegion(shop);
  await t.test("with a region lost", () => examine("lost", views));
});
