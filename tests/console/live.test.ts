// The script: refreshes, old figures and local times. The browser's clock stands still unless a test moves it.

import assert from "node:assert/strict";
import { before, describe, test } from "node:test";
import type { Page, Response } from "playwright-core";
import { faults, NEEDS_CHROMIUM, newPage, takeErrors } from "./support/browser.js";
import { eventually } from "./support/harness.js";
import { type Node, startNode } from "./support/nodes.js";
import { abandon, untilShown } from "./support/scenes.js";
import { at, heldList, logIn } from "./support/views.js";

/** What `watch` adds to a page: the number of requests that the script has sent. */
declare let requests: number;

async function watch(node: Node, path: string): Promise<Page> {
  const page = await newPage();
  await page.clock.install({ time: 0 });
  await page.clock.pauseAt(3_600_000);
  await page.addInitScript(() => {
    const send = fetch;
    const counted: typeof fetch = (...args) => {
      requests++;
      return send(...args);
    };
    Object.assign(window, { requests: 0, fetch: counted });
  });
  await at(node, path)(page);
  return page;
}

/** Lets `seconds` pass, in which the script must send no request. */
async function assertQuiet(page: Page, seconds: number): Promise<void> {
  const before = await page.evaluate(() => requests);
  await page.clock.runFor(seconds * 1000);
  assert.equal(await page.evaluate(() => requests), before);
}

/** Runs `cause`, and waits until the script has dealt with the outcome of the request that follows. */
async function settled(page: Page, cause: () => Promise<unknown>): Promise<void> {
  await cause();
  await page.locator("#live:not([aria-busy])").waitFor({ state: "attached" });
}

/** Returns the response to the refresh that is due in `seconds`, and not earlier. */
async function refreshIn(page: Page, seconds: number): Promise<Response> {
  await assertQuiet(page, seconds - 1);
  const response = page.waitForResponse(page.url());
  await settled(page, () => page.clock.runFor(1000));
  return response;
}

const charge = (key: string) => ({ tenant: "acme", key, endpoint: "POST /v1/charges" });

describe("the script", NEEDS_CHROMIUM, () => {
  let node: Node;
  before(async () => {
    node = await startNode("--severity", "critical");
    await Promise.all(["order-1", "order-2"].map((key) => abandon(node, charge(key))));
    await untilShown(node, "", "2 requests with an unknown outcome");
  });

  test("asks every 5 s, gets 304 while nothing changes, and shows a change", async () => {
    const page = await watch(node, "audit");
    const unchanged = await refreshIn(page, 5);
    assert.equal(unchanged.status(), 304);
    assert.equal(unchanged.request().headers()["if-none-match"], unchanged.headers().etag);

    await node.ctl("tenant", "create", "globex", "--actor", "ada", "--reason", "contract 17");
    const changed = await refreshIn(page, 5);
    assert.equal(changed.status(), 200);
    assert.doesNotMatch(await changed.text(), /<html|<h1/);
    assert.match(await page.locator("#live").innerText(), /UTC\s+\(.+ local\).*contract 17/s);
    assert.equal((await refreshIn(page, 5)).status(), 304);
    assert.deepEqual(takeErrors(page), []);
  });

  test("asks every 15 s, every 60 s or never, also on the next page", async () => {
    const page = await watch(node, "audit");
    for (const seconds of [15, 60]) {
      await page.getByLabel("Refresh").selectOption(`every ${seconds} s`);
      await refreshIn(page, seconds);
      await refreshIn(page, seconds);
    }
    await page.getByLabel("Refresh").selectOption("paused");
    await assertQuiet(page, 150);
    assert.equal(await page.locator("#age").innerText(), "Figures are 2 min old");
    await at(node, "tenants")(page);
    await assertQuiet(page, 61);
  });

  test("does not ask while the page is hidden, and asks at once when it is shown", async () => {
    const page = await watch(node, "audit");
    // A browser without a window never hides a page.
    const setHidden = (value: boolean) =>
      page.evaluate((value) => {
        Object.defineProperty(document, "hidden", { value, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
      }, value);
    await setHidden(true);
    await assertQuiet(page, 30);
    await setHidden(false);
    assert.equal(await page.evaluate(() => requests), 1);
  });

  test("keeps the focus", async () => {
    const refund = { ...charge("refund-1"), endpoint: "POST /v1/refunds" };
    await abandon(node, refund);
    const page = await watch(node, "todo");
    const focused = () => page.evaluate(() => document.activeElement?.ariaLabel ?? document.activeElement?.id);
    const link = "Show the keys of POST /v1/refunds of acme";
    await page.getByLabel(link).focus();
    await abandon(node, charge("order-3"));
    assert.equal((await refreshIn(page, 5)).status(), 200);
    assert.equal(await focused(), link);

    await node.ctl("key", "resolve", "acme", refund.key, "--not-executed", "--actor", "ada", "--reason", "ticket 812");
    await refreshIn(page, 5);
    assert.deepEqual([await page.getByLabel(link).count(), await focused()], [0, "live"]);
  });

  test("selects all keys of a list, and leaves that list as it is", async () => {
    const page = await watch(node, "todo");
    await heldList(node, charge(""))(page);
    const ticked = () =>
      page.locator("#live :checked").evaluateAll((boxes) => boxes.map((box) => box.ariaLabel).sort());
    await page.getByLabel("Select order-2").check();
    await assertQuiet(page, 61);
    await page.getByRole("button", { name: "Select all" }).click();
    assert.deepEqual(await ticked(), ["Select order-1", "Select order-2", "Select order-3"]);
    await page.getByRole("button", { name: "Select all" }).click();
    assert.deepEqual(await ticked(), []);
  });

  test("shows the local time beside UTC, with the date where that differs", async () => {
    const expected = {
      UTC: "",
      "Asia/Kolkata": " (17:30:00 local)",
      "Pacific/Kiritimati": " (2026-03-02 02:00:00 local)",
    };
    for (const [timezoneId, local] of Object.entries(expected)) {
      const page = await newPage({ timezoneId });
      // The node's times depend on when the test runs.
      await page.route(/\/audit/, async (route) => {
        const response = await route.fetch();
        const body = (await response.text()).replace(/datetime="[^"]+"/g, 'datetime="2026-03-01T12:00:00Z"');
        await route.fulfill({ response, body });
      });
      await node.ctl("tenant", "create", timezoneId.replace("/", "."), "--actor", "ada", "--reason", "contract 17");
      await at(node, "audit")(page);
      assert.equal((await page.locator("#live time").first().innerText()).split(" UTC")[1], local);
      await page.close();
    }
  });

  test("leads to the login when the session has ended", async () => {
    const [guarded, page] = [await startNode("--auth"), await newPage()];
    const { token } = await guarded.ctl("token", "create", "ada", "--role", "viewer", "--actor", "ada");
    await page.clock.install();
    await at(guarded, "nodes", {}, 401)(page);
    await logIn(page, token);
    await page.getByRole("heading", { name: "Nodes" }).waitFor();
    await guarded.ctl("token", "revoke", "ada", "--actor", "ada", "--reason", "ticket 812");
    await page.clock.fastForward(5000);
    await page.getByRole("heading", { name: "Log in" }).waitFor();
  });

  test("names a node that hangs or has stopped, with the age of its figures, and recovers", async () => {
    const page = await watch(node, "audit");
    const alert = page.getByRole("alert");
    await page.getByLabel("Refresh").selectOption("every 15 s");
    await node.pause();
    await settled(page, () => page.clock.runFor(20_000));
    assert.match(await alert.innerText(), /^Node 1 in local does not answer\. The figures below are old: (19|20) s\.$/);
    node.child?.kill("SIGCONT");
    await refreshIn(page, 10);
    assert.equal(await alert.innerText(), "");

    await node.stop();
    await settled(page, () => page.clock.runFor(15_000));
    assert.match(await alert.innerText(), /does not answer.*: 15 s/);
    await settled(page, () => page.clock.fastForward(180_000));
    assert.match(await alert.innerText(), /does not answer.*: 3 min/);
    assert.match(await page.locator("#live").innerText(), /contract 17/);

    // axe-core needs timers.
    await page.clock.resume();
    assert.deepEqual(
      await faults(page, [
        [1280, "light"],
        [320, "dark"],
      ]),
      [],
    );
    await node.start();
    await eventually(async () => {
      await settled(page, () => page.clock.fastForward(15_000));
      return (await alert.innerText()) === "";
    });
    assert.match(await page.locator("#age").innerText(), /^Figures are \d s old$/);
  });
});
