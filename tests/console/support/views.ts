// Every page and form of the console, and how a browser gets there.

import assert from "node:assert/strict";
import { readdirSync } from "node:fs";
import { basename, join } from "node:path";
import type { Page } from "playwright-core";
import { faults, newPage, type Screen } from "./browser.js";
import { REPOSITORY } from "./harness.js";
import type { Node } from "./nodes.js";
import type { Request, Shop } from "./scenes.js";

/** Brings a page to a state of the console. */
export type View = (page: Page) => Promise<unknown>;
export type Views = Record<string, View>;

/** The view at a path below `/console/`. */
export function at(node: Node, path: string, query: Record<string, string> = {}, status = 200): View {
  return async (page) => {
    const response = await page.goto(`${node.url}/console/${path}?${new URLSearchParams(query)}`);
    assert.equal(response?.status(), status, page.url());
  };
}

/** The view after further steps. */
export function after(view: View, steps: View): View {
  return async (page) => {
    await view(page);
    await steps(page);
    await page.waitForLoadState();
  };
}

/** Fills in the name and the reason of an action's form, and sends it. */
export async function sign(page: Page, name = "ada", reason = "ticket 816"): Promise<void> {
  await page.getByLabel("Your name").fill(name);
  await page.getByLabel("Reason").fill(reason);
  await Promise.all([page.waitForEvent("load"), page.locator("form.fields button.primary").click()]);
}

export const keyView = (node: Node, { tenant, key }: Request) => at(node, "keys", { tenant, key });

/** The held keys of an endpoint. */
export const heldList = (node: Node, { tenant, endpoint = "" }: Request) =>
  at(node, "keys", { tenant, endpoint, state: "outcome_unknown" });

export function resolveAllForm(node: Node, request: Request): View {
  return after(heldList(node, request), (page) => page.getByRole("link", { name: "Resolve all that match" }).click());
}

export function resolveForm(node: Node, request: Request): View {
  return after(keyView(node, request), async (page) => {
    await page.getByRole("link", { name: "Resolve", exact: true }).click();
    await page.getByLabel("It ran.").check();
  });
}

/** The pages of the navigation that every node has. */
export function sections(node: Node): Views {
  const paths = ["todo", "nodes", "endpoints", "keys", "tenants", "policies", "governance", "audit"];
  return { now: at(node, ""), ...Object.fromEntries(paths.map((path) => [path, at(node, path)])) };
}

/** The pages of a shop. None changes it. */
export function shopPages({ eu, unknown, completed }: Shop): Views {
  return {
    ...sections(eu),
    regions: at(eu, "regions"),
    endpoint: at(eu, "endpoints", { tenant: "acme", endpoint: "POST /v1/charges" }),
    "key-list": at(eu, "keys", { tenant: "acme" }),
    "held-keys": heldList(eu, unknown),
    key: keyView(eu, unknown),
    "key-completed": keyView(eu, completed),
    inventory: at(eu, "governance", { report: "inventory" }),
    checklist: at(eu, "governance", { report: "check", tenant: "acme", endpoint: "POST /v1/charges" }),
    quarter: at(eu, "governance", { report: "report" }),
    reviews: at(eu, "governance", { report: "due" }),
    drills: at(eu, "audit", { only: "drills" }),
  };
}

/** The forms of a shop, with a refusal and a result. None changes more than its audit log. */
export function shopForms({ eu, unknown, completed, conflict }: Shop): Views {
  const showResponse = at(eu, "show-response", { tenant: completed.tenant, key: completed.key });
  return {
    resolve: resolveForm(eu, unknown),
    "resolve-refused": after(resolveForm(eu, unknown), async (page) => {
      await page.getByLabel("This cannot be undone").fill("yes");
      await sign(page);
    }),
    "resolve-all": resolveAllForm(eu, unknown),
    "take-conflict": at(eu, "take-conflict", { id: conflict.id }),
    "close-conflict": at(eu, "close-conflict", { id: conflict.id }),
    "move-home": at(eu, "move-home", { home: "eu" }),
    "transfer-leaders": at(eu, "transfer-leaders", { node: "1" }),
    "show-response": showResponse,
    response: after(showResponse, sign),
    "not-found": at(eu, "no-such-page", {}, 404),
  };
}

/** Sends the login form, which the page has to show. */
export async function logIn(page: Page, token: string): Promise<void> {
  await page.getByLabel("Access token").fill(token);
  await Promise.all([page.waitForEvent("load"), page.keyboard.press("Enter")]);
}

/** The login of a node that requires a role, its refusal, and what a viewer with the longest name sees afterwards. */
export function loginViews(node: Node): Views {
  const login = at(node, "", {}, 401);
  return {
    login,
    "login-refused": after(login, (page) => logIn(page, "not a token")),
    "logged-in": after(login, async (page) => {
      await logIn(
        page,
        (await node.ctl("token", "create", "W".repeat(64), "--role", "viewer", "--actor", "ada")).token,
      );
      await page.getByRole("button", { name: "Log out" }).waitFor();
    }),
    forbidden: at(node, "resolve", {}, 403),
  };
}

/** All runbooks, or those with these names. */
export function runbooks(node: Node, ...names: string[]): Views {
  const all = readdirSync(join(REPOSITORY, "docs/operations")).map((file) => basename(file, ".md"));
  return Object.fromEntries((names.length ? names : all).map((name) => [name, at(node, `runbooks/${name}`)]));
}

/** Fails with the faults of all views that have some. `then` sees each view afterwards. */
export async function assertFaultless(
  views: Views,
  screens: readonly Screen[],
  then?: (page: Page, name: string) => Promise<void>,
): Promise<void> {
  const page = await newPage();
  // A refresh would replace elements while they are examined.
  await page.addInitScript(() => sessionStorage.setItem("holdfast-refresh", "0"));
  const found: string[] = [];
  for (const [name, view] of Object.entries(views)) {
    await view(page);
    found.push(...(await faults(page, screens)).map((fault) => `${name}, ${fault}`));
    await then?.(page, name);
  }
  await page.close();
  assert.deepEqual(found, []);
}
