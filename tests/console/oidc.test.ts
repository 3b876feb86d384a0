// Login with OpenID Connect, in a browser. The console is at localhost and the provider at 127.0.0.1: two sites.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import type { Page } from "playwright-core";
import { faults, NEEDS_CHROMIUM, newPage } from "./support/browser.js";
import { eventually, temporaryFolder } from "./support/harness.js";
import { freeAddress, Node } from "./support/nodes.js";
import { CLIENT_SECRET, startProvider } from "./support/provider.js";
import { expectAudit, leaveUnknown, recordOf, TENANT } from "./support/records.js";
import { SIGNED, Visitor } from "./support/visitor.js";

const SERVER = "server --region eu --partitions 1 --tenants any --severity critical --linger-ms 0".split(" ");

test("people log in at a provider", NEEDS_CHROMIUM, async (t) => {
  const node = await new Node(1, "eu", await freeAddress(), await freeAddress(), temporaryFolder(), SERVER).start();
  await leaveUnknown(node, ["order-1"]);
  await node.ctl("token", "bind", "staff", "--issuer", "company", "--group", "staff", "--role", "viewer");
  await node.ctl("token", "bind", "sre", "--issuer", "company", "--group", "sre", "--role", "operator");

  const origin = node.url.replace("127.0.0.1", "localhost");
  const provider = await startProvider(`${origin}/console/oidc`);
  const [issuers, secret] = [join(temporaryFolder(), "issuers.toml"), join(temporaryFolder(), "secret")];
  writeFileSync(secret, `${CLIENT_SECRET}\n`);
  async function restart(client: string): Promise<void> {
    await node.stop("SIGTERM");
    writeFileSync(issuers, `[company]\nurl = "${provider.url}"\nlogin = true\nscopes = ["email", "groups"]\n${client}`);
    await node.start();
  }
  node.args.push("--auth", "require", "--issuers-file", issuers);
  await restart(`audience = "confidential"\nclient_secret_file = "${secret}"`);

  /** Begins a login in a new browser. Returns its page, and the address at the provider to which it was sent. */
  async function begin(): Promise<[Page, URL]> {
    const page = await newPage();
    await page.goto(`${origin}/console/todo`);
    const sent = page.waitForRequest((request) => request.url().startsWith(provider.url));
    await page.getByRole("button", { name: "Log in with company" }).click();
    await page.getByRole("button", { name: "Sign in" }).waitFor();
    return [page, new URL((await sent).url())];
  }

  async function signIn(page: Page, person: string, expected: string): Promise<Page> {
    await page.locator("[name=person]").fill(person);
    await page.getByRole("button", { name: "Sign in" }).click();
    await page.getByText(expected).waitFor();
    return page;
  }

  async function logIn(person: string, expected = `company:${person}@example.com`): Promise<Page> {
    return signIn((await begin())[0], person, expected);
  }

  /** Continues the session of a page over plain HTTP. */
  async function visitorOf(page: Page): Promise<Visitor> {
    const visitor = new Visitor(node.url);
    const cookies = await page.context().cookies(`${origin}/console/`);
    visitor.cookie = cookies.map(({ name, value }) => `${name}=${value}`).join("; ");
    return visitor;
  }

  await t.test("the login page passes the checks of all pages", async () => {
    const page = await newPage();
    await page.goto(`${origin}/console/`);
    assert.deepEqual(await faults(page, [[1280, "light"]]), []);
  });

  await t.test("groups give the role, and the audit log names the person", async () => {
    const { epoch, sequence } = (await recordOf(node, "order-1")).fencing;
    const fields = { key: `${epoch}.${sequence} ${TENANT} order-1`, verdict: "not-executed", confirm: "resolve" };
    async function resolveAs(person: string) {
      const page = await logIn(person);
      assert.equal(page.url(), `${origin}/console/todo`);
      const token = await page.locator("[name=token]").first().inputValue();
      return (await visitorOf(page)).post("resolve", { ...SIGNED, ...fields, seen: "", token });
    }
    (await resolveAs("bob")).expect(403);
    (await resolveAs("ada")).expect(200, /Resolved 1 key/);
    await expectAudit(node, "resolve-key", [`company:ada@example.com for ada: ticket 812: key ${TENANT}/order-1`]);
  });

  await t.test("a person without a role, or whom the provider refuses, gets no session", async () => {
    for (const page of [await logIn("eve", "nor a group of the JWT has a role"), await logIn("", "access_denied")]) {
      (await (await visitorOf(page)).get("")).expect(401);
    }
  });

  await t.test("the state, the nonce and the challenge of another login are refused", async () => {
    const [, other] = await begin();
    const refusals = { state: "another browser", nonce: "another login", code_challenge: "invalid_grant" };
    for (const [name, why] of Object.entries(refusals)) {
      const [page, url] = await begin();
      url.searchParams.set(name, other.searchParams.get(name) ?? assert.fail(`${name} is not sent`));
      await page.goto(url.href);
      (await (await visitorOf(await signIn(page, "ada", why))).get("")).expect(401);
    }
  });

  await t.test("a client needs no secret, and a session ends with its ID token", async () => {
    await restart('audience = "public"');
    provider.idTokenSeconds = 6;
    const [page] = await begin();
    const before = Date.now();
    const visitor = await visitorOf(await signIn(page, "ada", "company:ada@example.com"));
    provider.idTokenSeconds = 600;
    await eventually(async () => (await visitor.get("")).status === 401);
    // A slow browser may use up the token's time, so only an early end is wrong. Tokens count whole seconds.
    assert.ok(Date.now() - before >= 5_000, "the session has ended before its token");
  });

  await t.test("without the provider, sessions go on and a token from admin.sock logs in", async () => {
    const visitor = await visitorOf(await logIn("ada"));
    provider.stop();
    await visitor.page("");
    await restart('audience = "public"');
    const spare = new Visitor(node.url);
    (await spare.post("oidc", {})).expect(401, /provider does not respond/);
    const { token } = await node.ctl("token", "create", "spare", "--role", "operator");
    (await spare.post("login", { access_token: token })).expect(303);
  });
});
