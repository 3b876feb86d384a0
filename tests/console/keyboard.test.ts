// An operator resolves a key without a mouse, and without scripts.

import assert from "node:assert/strict";
import { before, describe, test } from "node:test";
import type { Locator, Page } from "playwright-core";
import { NEEDS_CHROMIUM, newPage, takeErrors } from "./support/browser.js";
import { type Node, startNode } from "./support/nodes.js";
import { abandon, reserve, untilShown } from "./support/scenes.js";
import { at, sign } from "./support/views.js";

const charge = (key: string) => ({ tenant: "acme", key, endpoint: "POST /v1/charges" });

/** Presses Tab until `target` has the focus. Every stop on the way has to show that it has the focus. */
async function tabTo(page: Page, target: Locator): Promise<void> {
  await target.waitFor();
  for (let presses = 0; presses < 40; presses++) {
    await page.keyboard.press("Tab");
    const stop = await target.evaluate((wanted) => {
      const active = document.activeElement as Element;
      const { top, bottom } = active.getBoundingClientRect();
      const isVisible = getComputedStyle(active).outlineStyle !== "none" && bottom > 0 && top < innerHeight;
      return { isTarget: active === wanted, isVisible, html: active.outerHTML.slice(0, 100) };
    });
    assert.ok(stop.isVisible, `the focus is not visible on ${stop.html}`);
    if (stop.isTarget) return;
  }
  assert.fail(`Tab does not reach ${target}`);
}

describe("a key is resolved", NEEDS_CHROMIUM, () => {
  let node: Node;
  before(async () => {
    node = await startNode("--severity", "critical");
    await Promise.all(["order-1", "order-2"].map((key) => abandon(node, charge(key))));
    await untilShown(node, "", "2 requests with an unknown outcome");
  });

  test("by keyboard alone", async () => {
    const page = await newPage();
    const enter = async (target: Locator, ...keys: string[]) => {
      await tabTo(page, target);
      for (const key of keys) await page.keyboard.press(key);
    };
    await at(node, "")(page);
    await enter(page.getByRole("link", { name: "Skip to the content" }), "Enter");
    await enter(page.getByRole("link", { name: "Details" }).first(), "Enter");
    await enter(page.getByRole("link", { name: "Show the keys" }), "Enter");
    await enter(page.getByLabel("Select order-1"), "Space");
    await enter(page.getByRole("button", { name: "Resolve the selected keys" }), "Enter");
    await enter(page.getByLabel("It did not run."), "ArrowDown");
    await enter(page.getByLabel("Status"), ..."201");
    await enter(page.getByLabel("Body"), ...'{"paid":true}');
    await enter(page.getByLabel("Your name"), ..."ada");
    await enter(page.getByLabel("Reason"), ..."ticket 812");
    await enter(page.getByLabel("This cannot be undone"), ..."resolve", "Enter");
    await page.getByText("Resolved 1 key.").waitFor();

    const { outcome, envelope } = await reserve(node, charge("order-1"));
    assert.deepEqual([outcome, envelope.status, atob(envelope.body_base64)], ["replay", 201, '{"paid":true}']);
    assert.deepEqual(takeErrors(page), []);
  });

  test("with scripts off", async () => {
    const page = await newPage({ javaScriptEnabled: false });
    await at(node, "todo")(page);
    assert.match(await page.locator("#age").innerText(), /^Figures of [\d-]+ [\d:]+ UTC$/);
    assert.ok(await page.getByLabel("Refresh").isHidden(), "it does nothing without the script");
    await page.getByRole("link", { name: "Show the keys" }).click();
    await page.getByLabel("Select order-2").check();
    assert.ok(await page.getByText("Select all").isHidden(), "it does nothing without the script");
    await page.getByRole("button", { name: "Resolve the selected keys" }).click();
    // An invalid status in the field that is then hidden must not keep the browser from sending the form.
    await page.getByLabel("It ran.").check();
    await page.getByLabel("Status").fill("99");
    await page.getByLabel("It did not run.").check();
    await page.getByLabel("This cannot be undone").fill("resolve");
    await sign(page);
    await page.getByText("Resolved 1 key.").waitFor();
    assert.equal((await reserve(node, charge("order-2"))).outcome, "granted");
  });
});
