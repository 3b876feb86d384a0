// Who may see and do what: the setting and its defaults, the checks of a form, logins, and the headers of responses.

import assert from "node:assert/strict";
import { execFile, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { readlinkSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { atEnd, eventually, findProgram, needs, temporaryFolder } from "./support/harness.js";
import { freeAddress, holdfast, Node, startNode, storeBinary } from "./support/nodes.js";
import { auditOf, expectAudit, HELD_LIST, leaveUnknown, passes, recordOf, TENANT } from "./support/records.js";
import { type Fields, type Headers, PAGES, type Reply, SIGNED, Visitor } from "./support/visitor.js";

const KEY = "order-1";
const SERVER = ["server", "--region", "eu", "--partitions", "1", "--tenants", "any"];

async function startServer(...flags: string[]): Promise<Node> {
  return new Node(1, "eu", await freeAddress(), await freeAddress(), temporaryFolder(), SERVER).start(...flags);
}

/** A node on which the outcome of `KEY` is unknown. */
async function withUnknownOutcome(...flags: string[]): Promise<Node> {
  const node = await startNode("--severity", "critical", ...flags);
  await leaveUnknown(node, [KEY]);
  return node;
}

/** The same with `auth = "require"`, and a token of each role, named after it. */
async function withRoles() {
  const open = await withUnknownOutcome();
  await open.stop("SIGTERM");
  const node = await new Node(1, "local", open.address, open.health, open.data, ["dev", "--auth"]).start();
  const create = async (role: string, ...flags: string[]): Promise<string> =>
    (await node.ctl("token", "create", role, "--role", role, ...flags)).token;
  const [operator, viewer] = [await create("operator"), await create("viewer")];
  const [service, worker] = [await create("service", "--all-tenants"), await create("worker", "--all-tenants")];
  return { node, operator, viewer, service, worker };
}

async function logIn(node: Node, access_token: string): Promise<Visitor> {
  const visitor = new Visitor(node.url);
  (await visitor.post("login", { access_token })).expect(303);
  return visitor;
}

async function formToken(visitor: Visitor): Promise<string> {
  return (await visitor.page(HELD_LIST)).inputs("hidden").token?.[0] ?? assert.fail("the page has no token");
}

/** Every action with all of its fields but the token. The first one would resolve `KEY`. */
async function everyAction(node: Node): Promise<[[string, Fields], ...[string, Fields][]]> {
  const { epoch, sequence } = (await recordOf(node, KEY)).fencing;
  const [id, signed] = ["0-9f86d081884c7d659a2feaa0c55ad015", { ...SIGNED, seen: "" }];
  const key = `${epoch}.${sequence} ${TENANT} ${KEY}`;
  return [
    ["resolve", { ...signed, key, verdict: "not-executed", confirm: "resolve" }],
    ["resolve-all", { ...signed, tenant: TENANT, verdict: "not-executed", confirm: "resolve" }],
    ["take-conflict", { ...signed, id }],
    ["close-conflict", { ...signed, id, verdict: "not-needed", confirm: "close" }],
    ["move-home", { ...signed, home: "local", region: "local" }],
    ["transfer-leaders", { ...signed, node: "1" }],
    ["accept-clock", { ...signed, confirm: "accept" }],
    ["show-response", { ...signed, tenant: TENANT, key: KEY }],
  ];
}

/** Sends every action with the extra fields and the headers of each attempt. All get 403, and nothing changes. */
async function expectRefused(node: Node, visitor: Visitor, attempts: [Fields, Headers, RegExp][]): Promise<void> {
  const state = async () => [await recordOf(node, KEY), await auditOf(node)];
  const before = await state();
  for (const [path, fields] of await everyAction(node)) {
    for (const [more, headers, why] of attempts)
      (await visitor.post(path, { ...fields, ...more }, headers)).expect(403, why);
  }
  assert.deepEqual(await state(), before);
}

/** Shows that the form which `expectRefused` sends is one that works. */
async function expectAccepted(node: Node, visitor: Visitor, headers: Headers = {}): Promise<void> {
  const [[path, fields]] = await everyAction(node);
  (await visitor.post(path, { ...fields, token: await formToken(visitor) }, headers)).expect(200, /Resolved 1 key/);
  assert.equal((await recordOf(node, KEY)).state, "released");
}

/** The visitor sees every page, is offered no action, and is refused each. */
async function expectReadOnly(node: Node, visitor: Visitor): Promise<void> {
  await passes(async () => assert.equal((await visitor.page("todo")).rows("Held keys").length, 1));
  assert.equal((await visitor.page(HELD_LIST)).rows("Key").length, 1);
  const actions = await everyAction(node);
  for (const path of [...PAGES, HELD_LIST, `keys?tenant=${TENANT}&key=${KEY}`]) {
    const { html } = await visitor.page(path);
    assert.match(html, /read only/);
    assert.doesNotMatch(html, /type="checkbox"/);
    for (const [action] of actions) assert.ok(!html.includes(`href="/console/${action}`), action);
  }
  for (const [path, fields] of actions) (await visitor.get(path, fields)).expect(403);
  await expectRefused(node, visitor, [
    [{ token: await formToken(visitor) }, {}, /Actions need/],
    [{}, {}, /Nothing was done/],
    [{}, { origin: undefined }, /Nothing was done/],
  ]);
}

/** The mode that a visitor finds, from the status of a page and of an action's form. */
async function modeOf(status: (path: string) => Promise<number>): Promise<string> {
  const statuses = `${await status("")} ${await status("transfer-leaders?node=1")}`;
  return { "404 404": "off", "401 401": "login", "200 403": "read", "200 200": "act" }[statuses] ?? statuses;
}

test("the default is act for dev, and read for a server on loopback", async () => {
  const cases: [Node, string][] = [
    [await startNode(), "act"],
    [await startServer(), "read"],
    [await startNode("--console", "off"), "off"],
  ];
  for (const [node, mode] of cases) {
    assert.equal(await modeOf(async (path) => (await new Visitor(node.url).get(path)).status), mode);
    await node.stop();
  }
});

const hasNamespaces =
  ["ip", "nsenter", "curl"].every(findProgram) && spawnSync("unshare", ["--net", "true"]).status === 0;

test(
  "on other addresses the default is off, unless callers authenticate",
  needs(hasNamespaces, "root, unshare, nsenter, ip and curl"),
  async () => {
    const cases: [string[], string][] = [
      [["dev"], "off"],
      [SERVER, "off"],
      [[...SERVER, "--auth", "observe"], "off"],
      [[...SERVER, "--console", "read"], "read"],
      [[...SERVER, "--auth", "require"], "login"],
    ];
    for (const [args, mode] of cases) {
      // The node's own network namespace has no other interface than loopback.
      const data = temporaryFolder();
      if (args[0] === "server") await holdfast("init", "--data-dir", data);
      const command = [storeBinary(), ...args, "--insecure", "--listen", "0.0.0.0:7400", "--data-dir", data];
      const script = ["--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"];
      const child = spawn("unshare", [...script, ...command], { stdio: "ignore" });
      atEnd(() => child.kill("SIGKILL"));
      const namespace = `/proc/${child.pid}/ns/net`;
      await eventually(() => readlinkSync(namespace) !== readlinkSync("/proc/self/ns/net"));
      const status = async (url: string, ...flags: string[]) => {
        const curl = ["curl", "-s", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}", ...flags, url];
        return Number((await promisify(execFile)("nsenter", [`--net=${namespace}`, ...curl])).stdout);
      };
      await eventually(async () => (await status("127.0.0.1:7402/readyz")) === 200);
      assert.equal(await modeOf((path) => status(`127.0.0.1:7400/console/${path}`)), mode, args.join(" "));
      if (mode === "login") {
        const socket = `unix:${join(data, "admin.sock")}`;
        const { stdout } = await holdfast("ctl", "--address", socket, "token", "create", "ada", "--role", "operator");
        const header = `authorization: Bearer ${stdout.trim()}`;
        assert.equal(await modeOf((path) => status(`127.0.0.1:7400/console/${path}`, "-H", header)), "act");
      }
      child.kill("SIGKILL");
      await once(child, "exit");
    }
  },
);

test("an unknown mode, and a host name with a scheme, a port or a wildcard, are refused at the start", async () => {
  const check = (...flags: string[]) => holdfast(...SERVER, "--data-dir", temporaryFolder(), "--check", ...flags);
  assert.equal((await check("--console", "act", "--console-hosts", "a.example,b.example")).code, 0);
  const hosts = ["https://a.example", "a.example:443", "*.example"].map((name) => ["--console-hosts", name]);
  for (const flags of [["--console", "on"], ...hosts]) {
    const { code, stderr } = await check(...flags);
    assert.equal(code, 2, flags.join(" "));
    assert.match(stderr, /console/);
  }
});

test("in read every action is refused", async () => {
  const node = await withUnknownOutcome("--console", "read");
  await expectReadOnly(node, new Visitor(node.url));
  await node.stop();
});

test("in act a form needs the page's token, the same origin and a known host", async () => {
  const node = await startServer("--console", "act", "--console-hosts", "store.example", "--severity", "critical");
  await leaveUnknown(node, [KEY]);
  const visitor = new Visitor(node.url);
  const token = await formToken(visitor);
  const under = (host: string) => ({ host, origin: `http://${host}` });
  await expectRefused(node, visitor, [
    [{}, {}, /Load the page again/],
    [{ token: token.slice(1) }, {}, /Load the page again/],
    [{ token }, { origin: undefined }, /does not come from this console/],
    [{ token }, { origin: "null" }, /does not come from this console/],
    [{ token }, { origin: "http://other.example" }, /does not come from this console/],
    [{ token }, { origin: `http://${node.health}` }, /does not come from this console/],
    [{ token }, under("other.example"), /console_hosts/],
    [{ token }, under("store.example.other.example"), /console_hosts/],
  ]);
  // GET only shows a form, whatever its fields.
  const [[path, fields]] = await everyAction(node);
  await visitor.page(path, { ...fields, token });
  assert.equal((await recordOf(node, KEY)).state, "outcome_unknown");

  for (const page of [...PAGES, "console.js"]) (await visitor.get(page, {}, under("other.example"))).expect(403);
  for (const host of ["localhost:9000", "[::1]:9000", "store.example"])
    (await visitor.get("", {}, { host })).expect(200);
  await expectAccepted(node, visitor, under("store.example:8443"));
  await node.stop();
});

test("with auth the role decides", async (t) => {
  const { node, operator, viewer, service, worker } = await withRoles();

  await t.test("without a session there is only the login form", async () => {
    const visitor = new Visitor(node.url);
    for (const path of [...PAGES, "runbooks/conflicts", `keys?tenant=${TENANT}&key=${KEY}`]) {
      assert.doesNotMatch((await visitor.get(path)).expect(401, /Access token/).text, /Node 1|order-1/);
    }
    for (const [path, fields] of await everyAction(node)) (await visitor.post(path, fields)).expect(401);
  });

  await t.test("a service, a worker and a wrong token get no session", async () => {
    for (const access_token of [service, worker, operator.slice(0, -4), ""]) {
      const reply = (await new Visitor(node.url).post("login", { access_token })).expect(401, /token was refused/);
      assert.equal(reply.headers["set-cookie"], undefined);
    }
    (await new Visitor(node.url).post("login", { access_token: operator }, { origin: undefined })).expect(403);
  });

  await t.test("the cookie is short-lived, hidden from scripts and other sites, and is not the token", async () => {
    const attributes = ["HttpOnly", "Max-Age=3600", "Path=/console/", "SameSite=Strict"];
    for (const [scheme, expected] of [
      ["http", attributes],
      ["https", [...attributes, "Secure"]],
    ] as const) {
      const origin = `${scheme}://${node.address}`;
      const reply = await new Visitor(node.url).post("login", { access_token: viewer }, { origin });
      const [value = "", ...found] = reply.headers["set-cookie"]?.[0]?.split("; ") ?? [];
      assert.deepEqual(found.sort(), expected);
      assert.ok(!value.includes(viewer));
    }
  });

  await t.test("a login leads to the requested page, and never out of the console", async () => {
    const visitor = new Visitor(node.url);
    const form = await visitor.get("audit?only=drills");
    const target = async (fields: Fields) =>
      (await visitor.post("login", { access_token: viewer, ...fields })).headers.location;
    assert.equal(await target(form.inputs("hidden")), "/console/audit?only=drills");
    for (const next of ["//other.example/console/", "https://other.example/", "/console/\r\nx: y"]) {
      assert.equal(await target({ next }), "/console/");
    }
  });

  await t.test("a viewer only reads", async () => expectReadOnly(node, await logIn(node, viewer)));

  await t.test("an operator acts with the token of its own session, and the audit has both names", async () => {
    const [visitor, other] = [await logIn(node, operator), await logIn(node, operator)];
    await expectRefused(node, visitor, [[{ token: await formToken(other) }, {}, /Load the page again/]]);
    await expectAccepted(node, visitor);
    await expectAudit(node, "resolve-key", [`operator for ada: ticket 812: key ${TENANT}/${KEY}`]);
  });

  await t.test("a logout ends its session on the node, and no other", async () => {
    const [visitor, other] = [await logIn(node, operator), await logIn(node, operator)];
    const { cookie } = visitor;
    (await visitor.post("logout", {})).expect(403);
    const reply = (await visitor.post("logout", { token: await formToken(visitor) })).expect(303);
    assert.match(reply.headers["set-cookie"]?.[0] ?? "", /Max-Age=0/);
    (await visitor.get("", {}, { cookie })).expect(401);
    await other.page("");
  });

  await t.test("the logins of one credential end only its own sessions", async () => {
    const [other, first] = [await logIn(node, operator), await logIn(node, viewer)];
    for (let count = 0; count < 256; count++) await logIn(node, viewer);
    await other.page("");
    (await first.get("")).expect(401);
  });

  await t.test("a revocation ends the sessions of its token, also if the name is used again", async () => {
    const [visitor, other] = [await logIn(node, operator), await logIn(node, viewer)];
    const form = await visitor.page("transfer-leaders", { node: "1" });
    await node.ctl("token", "revoke", "operator");
    (await visitor.get("")).expect(401);
    (await visitor.submit(form)).expect(401, /Nothing was done\. Your session had ended/);
    await node.ctl("token", "create", "operator", "--role", "operator");
    (await visitor.get("")).expect(401);
    await other.page("");
  });

  await t.test("in read an operator only reads", async () => {
    const { token } = await node.ctl("token", "create", "grace", "--role", "operator");
    await node.stop("SIGTERM");
    await node.start("--console", "read");
    const visitor = await logIn(node, token);
    await expectRefused(node, visitor, [[{ token: await formToken(visitor) }, {}, /Actions need/]]);
  });

  await t.test("every kind of response has the security headers", async () => {
    const [visitor, stranger] = [await logIn(node, viewer), new Visitor(node.url)];
    const live = { "holdfast-live": "1" };
    const part = await visitor.get("audit", {}, live);
    const off = await startNode("--console", "off");
    const replies: [number, Reply][] = [
      [200, await visitor.get("")],
      [200, await visitor.get("runbooks/conflicts")],
      [200, await visitor.send("HEAD", "")],
      [200, part],
      [304, await visitor.get("audit", {}, { ...live, "if-none-match": part.headers.etag })],
      [303, await new Visitor(node.url).post("login", { access_token: viewer })],
      [308, await visitor.get("/console")],
      [400, await visitor.get("endpoints", { tenant: "no tenant" })],
      [401, await stranger.get("")],
      [403, await visitor.get("accept-clock")],
      [403, await visitor.get("", {}, { host: "other.example" })],
      [404, await visitor.get("nothing")],
      [404, await new Visitor(off.url).get("")],
      [405, await visitor.send("PUT", "")],
      [413, await visitor.post("resolve", { body: "a".repeat(256 * 1024) })],
    ];
    for (const file of ["console.css", "console.js", "icon.svg"]) replies.push([200, await stranger.get(file)]);
    for (const [status, reply] of replies) {
      const { headers, url } = reply.expect(status);
      const [policy, what] = [`${headers["content-security-policy"]}`, `${status} of ${url.pathname}`];
      assert.match(policy, /^default-src 'none';.*frame-ancestors 'none'/, `${what} has the policy ${policy}`);
      for (const directive of policy.split("; ")) assert.match(directive, /^[a-z-]+ '(self|none)'$/);
      const others = [headers["x-frame-options"], headers["referrer-policy"], headers["x-content-type-options"]];
      assert.deepEqual(others, ["DENY", "same-origin", "nosniff"], what);
      if (!url.pathname.includes(".")) assert.equal(headers["cache-control"], "no-store", what);
    }
  });
});
