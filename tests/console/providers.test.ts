// What identity providers send, at a login and in the JWTs of services. oidc-provider is the real package; the other
// providers are a stand-in with the claims and errors that they document. oidc.test.ts has the login in a browser.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdirSync, readFileSync, rmdirSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { createServer as createTlsServer } from "node:https";
import { connect, createServer as createTcpServer } from "node:net";
import { join } from "node:path";
import { pipeline } from "node:stream";
import { test } from "node:test";
import { eventually, type Json, temporaryFolder } from "./support/harness.js";
import { freeAddress, holdfast, Node } from "./support/nodes.js";
import { startProvider } from "./support/provider.js";
import { type Answers, CLIENT_ID, JWK, listen, StandIn } from "./support/stand-in.js";
import { type Reply, Visitor } from "./support/visitor.js";

const EMAIL = "ada@example.com";
const folder = temporaryFolder();
const provider = await new StandIn().start();

function write(name: string, text: string): string {
  writeFileSync(join(folder, name), text);
  return join(folder, name);
}

function issuersFile(fields: Json): string {
  const all = Object.entries({ url: provider.url, audience: CLIENT_ID, ...fields });
  const lines = all.map(([name, value]) => `${name} = ${JSON.stringify(value)}`);
  return write("issuers.toml", ["[company]", ...lines].join("\n"));
}

const SERVER = "server --region eu --partitions 1 --linger-ms 0 --auth require --issuers-file".split(" ");
const node = new Node(1, "eu", await freeAddress(), await freeAddress(), temporaryFolder(), [
  ...SERVER,
  issuersFile({}),
]);
await node.start();
await node.ctl("token", "bind", "sre", "--issuer", "company", "--group", "sre", "--role", "operator");
await node.ctl("token", "bind", "ada", "--issuer", "company", "--group", EMAIL, "--role", "viewer");

/** Restarts the node with these fields of the issuer `company`, and these variables. */
async function configure(fields: Json, env: Record<string, string> = {}): Promise<void> {
  await node.stop("SIGTERM");
  issuersFile(fields);
  node.env = { https_proxy: "", HTTPS_PROXY: "", no_proxy: "", NO_PROXY: "", ALL_PROXY: "", ...env };
  node.log = "";
  await node.start();
}

const logged = (pattern: RegExp) => eventually(() => pattern.test(node.log));
const memberJwt = (kid = "1") => provider.jwt({ groups: ["sre"] }, JSON.stringify({ alg: "RS256", kid }));

/** Calls the API with a JWT. Returns `accepted`, or why it is not. */
async function present(jwt: string): Promise<string> {
  const response = await fetch(`${node.url}/v1/epochs`, { headers: { authorization: `Bearer ${jwt}` } });
  const body = await response.json();
  return response.ok ? "accepted" : body.detail;
}

/** Begins a login, and follows the provider's redirects as `ada`, up to the address at which a browser returns. */
async function begin(): Promise<{ visitor: Visitor; callback: string }> {
  const visitor = new Visitor(node.url);
  const cookies = new Map<string | undefined, string | undefined>();
  let at = (await visitor.post("oidc", {})).expect(200).links("Continue")[0] ?? "";
  while (!at.startsWith(node.url)) {
    const headers = { cookie: [...cookies.values()].join("; ") };
    const response = await fetch(at.includes("/interaction/") ? `${at}?person=ada` : at, {
      headers,
      redirect: "manual",
    });
    for (const cookie of response.headers.getSetCookie()) cookies.set(cookie.split("=")[0], cookie.split(";")[0]);
    at = new URL(response.headers.get("location") ?? assert.fail(await response.text()), at).href;
  }
  return { visitor, callback: at };
}

/** Returns the first page of the session, or that of the refusal. Like a browser, it repeats a callback that has to wait. */
async function logIn(answers: Answers = {}): Promise<Reply> {
  provider.answers = answers;
  const { visitor, callback } = await begin();
  const reply = await eventually(() => visitor.get(callback).then((one) => (one.status === 429 ? undefined : one)));
  return reply.status === 200 ? visitor.get("") : reply;
}

async function expectSession(answers: Answers, name = EMAIL): Promise<void> {
  assert.ok((await logIn(answers)).expect(200).html.includes(`company:${name}`), `the person is not named ${name}`);
}

async function expectRefusal(answers: Answers, why: RegExp): Promise<void> {
  (await logIn(answers)).expect(401, why);
  await logged(new RegExp(`a login to the console has failed.*${why.source}`));
}

test("oidc-provider: name and groups come from UserInfo", async () => {
  const { url } = await startProvider(`${node.url}/console/oidc`);
  await configure({ url, audience: "public", login: true, scopes: ["email", "groups"] });
  await expectSession({});
});

test("Okta: UserInfo adds only what the ID token lacks, and only for its subject", async () => {
  await configure({ login: true, scopes: ["email", "groups"] });
  const groups = ["Everyone", "sre"];
  await expectSession({ idToken: { email: EMAIL }, userInfo: { email: "other@example.com", groups } });
  await expectSession({ userInfo: { email: EMAIL, email_verified: false, groups } }, "u-1");
  await expectSession({ idToken: { groups }, userInfo: null }, "u-1");
  await expectRefusal(
    { idToken: { groups: ["Everyone"] }, userInfo: { groups } },
    /"u-1" and the groups \["Everyone"\]/,
  );
  await expectRefusal({ userInfo: { sub: "u-2", groups } }, /describes another subject/);
  await expectRefusal({ userInfo: null }, /UserInfo, which may have the groups, failed: .* 503/);
});

test("Entra ID: errors keep their description, too many groups are named, and app roles work", async () => {
  await configure({ login: true });
  const invalid = (text: string) => ({ error: "invalid_client", error_description: `${text}\r\nTrace ID: 7` });
  const scope = "AADSTS650053: The application 'Holdfast' asked for scope 'groups' that doesn't exist on the resource.";
  await expectRefusal({ refusal: invalid(scope) }, /invalid_client: AADSTS650053.*scope 'groups'.* Trace ID: 7/);
  await expectRefusal({ tokenError: invalid("AADSTS7000215: Invalid client secret provided.") }, /AADSTS7000215/);
  await expectRefusal({ refusal: invalid("x".repeat(4000)) }, /invalid_client: x{496}(?!x)/);
  const overage = { _claim_names: { groups: "src1" }, _claim_sources: { src1: { endpoint: `${provider.url}/graph` } } };
  for (const idToken of [overage, { hasgroups: true }]) {
    await expectRefusal({ idToken }, /omitted the groups, because there are too many/);
  }
  assert.ok(!provider.requests.includes("/graph"));
  await configure({ login: true, scopes: ["profile"], name_claim: "preferred_username", groups_claim: "roles" });
  await expectSession({ idToken: { preferred_username: EMAIL, roles: ["sre"] } });
});

test("Keycloak: roles are in a nested claim", async () => {
  await configure({ login: true, groups_claim: "realm_access.roles" });
  const roles = (...all: unknown[]) => ({ email: EMAIL, realm_access: { roles: all } });
  assert.equal(await present(provider.jwt({ aud: [CLIENT_ID, "account"], ...roles("sre") })), "accepted");
  assert.match(await present(provider.jwt(roles("offline_access"))), /neither the subject nor a group/);
  await logged(/a caller has no access.*"u-1" and the groups \["offline_access"\]/);
  await expectSession({ idToken: roles("offline_access", "sre") });
  await expectRefusal({}, /no groups; the claim realm_access.roles is missing/);
  await expectRefusal({ idToken: roles({ name: "sre" }) }, /neither a string nor a list of strings/);
  await expectRefusal({ idToken: roles(...Array(256).fill("a"), "sre") }, /236 more; only the first 256 of 257/);
  const refusal = { error: "invalid_scope", error_description: "Invalid scopes: openid email groups" };
  await expectRefusal({ refusal }, /Invalid scopes: openid email groups/);
});

test("Cognito: an access token has client_id in place of aud", async () => {
  await configure({ login: true, groups_claim: "cognito:groups" });
  const idToken = { token_use: "id", email: EMAIL, email_verified: true, "cognito:groups": ["sre"] };
  const access = { aud: undefined, client_id: CLIENT_ID, token_use: "access", "cognito:groups": ["sre"] };
  assert.equal(await present(provider.jwt(access)), "accepted");
  for (const change of [{ client_id: "other" }, { aud: "other" }, { token_use: undefined }]) {
    assert.match(await present(provider.jwt({ ...access, ...change })), /another audience/);
  }
  await expectSession({ idToken });
  await expectRefusal({ idToken: { ...idToken, aud: "other" } }, /another audience/);
  await expectRefusal({ idToken: { ...idToken, iss: "other" } }, /issuer of the JWT is unknown/);
});

test("Google: a verified address stands for a group, and iss may lack its scheme", async () => {
  await configure({ login: true, groups_claim: "email" });
  await expectSession({ idToken: { azp: CLIENT_ID, email: EMAIL, email_verified: true } });
  await expectRefusal({ idToken: { email: EMAIL, email_verified: false } }, /not verified the email address/);
  // With keys_url, the node calls only the stand-in.
  await configure({ url: "https://accounts.google.com", keys_url: `${provider.url}/keys`, groups_claim: "email" });
  for (const iss of ["https://accounts.google.com", "accounts.google.com"]) {
    assert.equal(await present(provider.jwt({ iss, email: EMAIL, email_verified: true })), "accepted");
  }
});

test("a login that cannot begin says why", async () => {
  await configure({ login: true, url: `${provider.url}/` });
  (await new Visitor(node.url).post("oidc", {})).expect(401, /the issuer calls itself/);
});

test("a role for an unknown issuer is a warning", async () => {
  const bind = (issuer: string) => {
    const words = `token bind ${issuer} --issuer ${issuer} --subject bob --role viewer`.split(" ");
    return holdfast("ctl", "--address", `unix:${node.data}/admin.sock`, ...words);
  };
  const { code, stderr } = await bind("compnay");
  assert.equal(code, 0);
  assert.match(stderr, /warning: the node has no issuer compnay \(it has company\)/);
  assert.equal((await bind("company")).stderr, "");
});

test("beside keys_url, iss need not be a URL", async () => {
  await configure({ url: "auth service", keys_url: `${provider.url}/keys` });
  assert.equal(await present(provider.jwt({ iss: "auth service", groups: "sre" })), "accepted");
});

test("the header of a JWT may have white space", async () => {
  await configure({});
  for (const space of [" ", "\n  ", "\r\n", "\t"]) {
    const jwt = provider.jwt({ groups: "sre" }, `{${space}"alg": "RS256" }`);
    assert.equal(await present(jwt), "accepted");
    const { code, stderr } = await holdfast(
      "ctl",
      "--address",
      node.url,
      "--token-file",
      write("jwt", jwt),
      "token",
      "list",
    );
    assert.equal(code, 0, stderr);
  }
});

test("a modulus may have a leading zero", async () => {
  const n = Buffer.concat([Buffer.of(0), Buffer.from(JWK.n ?? "", "base64url")]).toString("base64url");
  provider.keySet = { keys: [JWK, { ...JWK, kid: "signed", n }] };
  assert.equal(await present(memberJwt("signed")), "accepted");
});

test("the last key of an issuer can be removed, and stays so over a restart", async (t) => {
  t.after(() => {
    provider.keySet = { keys: [JWK] };
  });
  /** A JWT with an unknown key makes the node read the set. */
  async function publish(keySet: Json): Promise<string> {
    provider.keySet = keySet;
    await present(memberJwt("unknown"));
    return present(memberJwt());
  }
  assert.equal(await publish({ message: "no key set" }), "accepted");
  for (const keys of [[], null, [{ ...JWK, use: "enc" }]]) {
    assert.equal(await publish({ keys: [JWK] }), "accepted");
    assert.match(await publish({ keys }), /no current key/);
  }
  await logged(/an issuer publishes no usable key/);

  await publish({ keys: [JWK] });
  const obstacle = join(node.data, "issuer-company.next");
  mkdirSync(obstacle);
  await publish({ keys: [] });
  await logged(/cannot store the keys/);
  provider.keySet = {};
  await configure({});
  rmdirSync(obstacle);
  assert.match(await present(memberJwt()), /lacks the key/);
});

/** Serves the stand-in with a self-signed certificate. Returns its port, and the fields of an issuer that trusts it. */
async function serveTls(isCa: boolean) {
  const key = join(temporaryFolder(), "key.pem");
  const cert = join(temporaryFolder(), "cert.pem");
  const request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=issuer";
  const extensions = `-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:${isCa}`;
  execFileSync("openssl", [...`${request} ${extensions}`.split(" "), "-keyout", key, "-out", cert], { stdio: "pipe" });
  const files = { key: readFileSync(key), cert: readFileSync(cert) };
  const port = await listen(createTlsServer(files, (request, response) => provider.serve(request, response)));
  return { port, fields: { ca_file: cert, keys_url: `https://127.0.0.1:${port}/keys` } };
}

test("a certificate that cannot be trusted is explained", async () => {
  const { fields } = await serveTls(true);
  await configure(fields);
  await logged(/cannot read the keys.*\n/);
  assert.match(node.log, /marked as a CA.*basicConstraints=CA:false/);
  await configure({ ...(await serveTls(false)).fields, ca_file: fields.ca_file });
  await logged(/put its CA into the issuer's ca_file/);
});

test("HTTPS_PROXY is used, and an issuer that it does not reach still works", async () => {
  const { port, fields } = await serveTls(false);
  const firewall = `127.0.0.1:${await listen(createTcpServer((socket) => socket.destroy()))}`;
  const targets: unknown[] = [];
  const proxy = createServer().on("connect", (request, socket) => {
    targets.push(request.url);
    if (request.headers["proxy-authorization"] !== `Basic ${btoa("ada:p@ss")}`)
      return socket.end("HTTP/1.1 407 No\r\n\r\n");
    if (request.url !== firewall) return socket.end("HTTP/1.1 403 Forbidden\r\n\r\n");
    socket.write("HTTP/1.1 200 OK\r\n\r\n");
    return pipeline(socket, connect(port, "127.0.0.1"), socket, () => socket.destroy());
  });
  const HTTPS_PROXY = `http://ada:p%40ss@127.0.0.1:${await listen(proxy)}`;
  const outside = { ...fields, keys_url: `https://${firewall}/keys` };
  for (const issuer of [outside, fields]) {
    await configure(issuer, { HTTPS_PROXY });
    assert.equal(await present(memberJwt()), "accepted");
  }
  await configure(outside, { HTTPS_PROXY: HTTPS_PROXY.replace("p%40ss", "mistyped") });
  await logged(/through the proxy .*authorization required; without the proxy/);
  assert.doesNotMatch(node.log, /mistyped/);
  const before = targets.length;
  await configure(outside, { HTTPS_PROXY, NO_PROXY: "localhost, 127.0.0.1" });
  assert.match(await present(memberJwt()), /lacks the key/);
  assert.equal(targets.length, before);
});

test("mistakes in the settings are named", async (t) => {
  const expectMistake = (args: string[], why: RegExp, exitCode = 2) =>
    t.test(why.source, async () => {
      const { code, stdout, stderr } = await holdfast("server", "--check", "--data-dir", temporaryFolder(), ...args);
      assert.equal(code, exitCode);
      assert.match(stdout + stderr, why);
      assert.doesNotMatch(stdout + stderr, /homes/);
    });
  const issuers = ["--region", "eu", "--issuers-file"];
  for (const [fields, why] of [
    [{ login: true, client_secret_file: write("empty", "\n") }, /client_secret_file: .* is empty/],
    [{ token_file: write("two", "id\nsecret\n") }, /token_file: .* has 2 lines/],
    [{ groups_claim: "" }, /groups_claim is empty/],
    [{ name_claim: " " }, /name_claim is empty/],
    [{ audience: "holdfast\u00a0" }, /audience = .* ends with white space/],
  ] as const) {
    // Holdfast 0.3.0 accepts these, so they are warnings.
    await expectMistake([...issuers, issuersFile(fields)], why, 0);
  }
  await expectMistake([...issuers, issuersFile({ "login\u00a0": true })], /line 4: column 6 has a no-break space/);
  for (const [text, why] of [
    ['region = "EU"', /region = "EU"/],
    ['region = "US"\nhomes = ["eu", "us"]', /region = "US"/],
    ['region =\u00a0"eu"', /:1: column 9 has a no-break space/],
    ["region = \u201ceu\u201d", /:1: column 10 has a typographic quote/],
  ] as const) {
    await expectMistake(["--config", write("node.toml", text)], why);
  }
});

test("many wrong JWTs are refused without a wait, and right ones from their address are served", async () => {
  await configure({ login: true });
  const forged = `${memberJwt().slice(0, -8)}AAAAAAAA`;
  const early = memberJwt("late");
  await Promise.all([forged, early].flatMap((jwt) => Array(40).fill(jwt)).map(present));
  for (const jwt of [forged, early]) assert.match(await present(jwt), /many like it from this address/);
  assert.equal(await present(memberJwt()), "accepted");
  provider.keySet = { keys: ["1", "new", "late"].map((kid) => ({ ...JWK, kid })) };
  assert.equal(await present(memberJwt("new")), "accepted");
  assert.equal(await present(early), "accepted");
});

test("many callbacks reach the provider only at the stated rates, and people still log in", async () => {
  const member = { idToken: { email: EMAIL, groups: ["sre"] } };
  const redeemed = () => provider.requests.filter((path) => path === "/token").length;
  async function expectRate(logins: { visitor: Visitor; callback: string }[], perSecond: number): Promise<void> {
    const before = redeemed();
    const begun = performance.now();
    for (const { visitor, callback } of logins) {
      const reply = await visitor.get(callback.replace("code=", "code=wrong"));
      if (reply.status !== 401) assert.equal(reply.expect(429).headers.refresh, "1");
    }
    const seconds = (performance.now() - begun) / 1000;
    assert.ok(redeemed() - before <= perSecond * (1 + seconds), `${redeemed() - before} calls in ${seconds} s`);
  }
  provider.answers = member;
  const person = await begin();
  await expectRate(Array(40).fill(await begin()), 1);
  (await person.visitor.get(person.callback)).expect(200);
  await expectRate(await Promise.all(Array.from({ length: 40 }, begin)), 10);
  await expectSession(member);
});
