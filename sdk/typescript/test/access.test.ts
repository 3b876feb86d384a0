// TLS and access tokens, against a store that requires both.

import assert from "node:assert/strict";
import { copyFileSync, readFileSync, writeFileSync } from "node:fs";
import http from "node:http";
import { join } from "node:path";
import { type TestContext, test } from "node:test";
import { inspect } from "node:util";
import { AccessToken } from "../src/client/access-token.js";
import { Client, type ClientOptions } from "../src/index.js";
import { closedAddress, eventually, failureOf, run, startStore, storeBinary, temporaryFolder } from "./support.js";

const [{ address, data }, other] = await Promise.all([startStore("--tls", "--auth"), startStore("--tls")]);
const filesOf = (folder: string) => ({
  caFile: join(folder, "tls/ca.pem"),
  certificateFile: join(folder, "tls/client.pem"),
  keyFile: join(folder, "tls/client.key"),
});
const tls = filesOf(data);
const token = await createToken("shop");
const WRONG_TOKEN = `hfat_${"a".repeat(43)}`;

async function ctl(...command: string[]): Promise<string> {
  const flags = ["--actor", "test", "--reason", "test"];
  return (await run(storeBinary(), ["ctl", "--address", `unix:${data}/admin.sock`, ...command, ...flags])).stdout;
}

function createToken(tenant: string, name = tenant): Promise<string> {
  return ctl("token", "create", name, "--role", "service", "--tenant", tenant);
}

const clientOf = (options: Partial<ClientOptions>) =>
  new Client({ nodes: [address], tls, backoff: { baseMs: 1, capMs: 1 }, ...options });
const call = (client: Client) => client.lookup("shop", "k");
const refusal = async (options: Partial<ClientOptions>) => {
  const { code, definite } = await failureOf(call(clientOf(options)));
  return `${code} ${definite}`;
};

test("a client with certificate and token is served, within its tenant", async () => {
  const client = await clientOf({ token, tls: { ...tls, serverName: "localhost" } }).connect();
  assert.equal((await client.run("job", null, () => 1, { tenant: "shop" })).status, "executed");
  assert.equal((await failureOf(client.lookup("other", "k"))).code, "forbidden");
  assert.ok(!inspect(client, { depth: 9, showHidden: true }).includes(token.trim()));
});

test("a node is verified, and a refused certificate is no outage", async () => {
  assert.equal(await refusal({ token, tls: { ...tls, caFile: undefined } }), "unreachable true");
  assert.equal(await refusal({ token, tls: { ...tls, serverName: "another.test" } }), "unreachable true");
  assert.equal(await refusal({ token, tls: { caFile: tls.caFile } }), "unauthenticated true");
  assert.equal(await refusal({ token, tls: { ...filesOf(other.data), caFile: tls.caFile } }), "unauthenticated true");
  assert.equal(await refusal({ tls: undefined }), "unreachable true");
});

test("a dead node does not hide a refused certificate", async () => {
  const elsewhere = [await closedAddress()];
  assert.equal(await refusal({ token, tls: { caFile: tls.caFile }, elsewhere, attempts: 2 }), "unauthenticated true");
});

/** The ways in which editors, shells and YAML save a text. */
const SAVED: Record<string, (text: string) => string | Buffer> = {
  plain: (text) => text,
  "with a byte order mark and CRLF": (text) => `\ufeff${text.replaceAll("\n", "\r\n")}`,
  indented: (text) => text.replace(/^/gm, "    "),
  "as UTF-16": (text) => Buffer.from(`\ufeff${text}`, "utf16le"),
  "as big-endian UTF-16": (text) => Buffer.from(`\ufeff${text}`, "utf16le").swap16(),
};
const trimmed = (path: string) => readFileSync(path, "utf8").trim();

function fileOf(content: string | Buffer): string {
  const path = join(temporaryFolder(), "file");
  writeFileSync(path, content);
  return path;
}

for (const [how, save] of Object.entries(SAVED)) {
  test(`every part of files that were joined without a newline is read: ${how}`, async () => {
    const [own, foreign] = [trimmed(tls.caFile), trimmed(filesOf(other.data).caFile)];
    const certificateFile = fileOf(save(trimmed(tls.certificateFile) + trimmed(tls.keyFile)));
    for (const authorities of [foreign + own, own + foreign, `${foreign}\ufeff${own}`, `${foreign}# next\n${own}`]) {
      const files = { caFile: fileOf(save(authorities)), certificateFile };
      assert.equal(await call(clientOf({ tls: files, tokenFile: fileOf(save(token)) })), undefined);
    }
  });
}

test("a file with a damaged part is refused by its name", () => {
  const own = trimmed(tls.caFile);
  const lines = own.split("\n");
  for (const damaged of [lines.slice(0, -1), lines.slice(1), lines.filter((_, at) => at !== 2)]) {
    for (const option of ["caFile", "certificateFile"] as const) {
      const path = fileOf(`${trimmed(tls[option])}\n${damaged.join("\n")}\n${own}\n`);
      assert.throws(() => clientOf({ tls: { ...tls, [option]: path } }), RegExp(`${path} is not valid PEM`));
    }
  }
  assert.throws(() => clientOf({ tls: { ...tls, caFile: fileOf("") } }), /has no PEM section/);
  assert.throws(() => clientOf({ tls: { ...tls, caFile: tls.keyFile } }), /has no certificate/);
  assert.throws(() => clientOf({ tokenFile: fileOf(token + WRONG_TOKEN) }), /must hold one access token/);
});

test("changed certificates are used without a restart", async () => {
  const caFile = join(temporaryFolder(), "ca.pem");
  copyFileSync(filesOf(other.data).caFile, caFile);
  const client = clientOf({ token, tls: { ...tls, caFile } });
  assert.equal((await failureOf(call(client))).code, "unreachable");
  copyFileSync(tls.caFile, caFile);
  await eventually(() =>
    call(client).then(
      () => true,
      () => false,
    ),
  );
});

test("a refused token is read again at once, and an invalid file keeps the last one", async () => {
  const tokenFile = join(temporaryFolder(), "token");
  writeFileSync(tokenFile, WRONG_TOKEN);
  const client = clientOf({ tokenFile });
  writeFileSync(tokenFile, "half");
  assert.match((await failureOf(call(client))).message, /^unauthenticated: .*must hold one access token/);
  writeFileSync(tokenFile, token);
  assert.equal(await call(client), undefined);
  writeFileSync(tokenFile, await createToken("next"));
  await eventually(() =>
    call(client).then(
      () => false,
      ({ code }) => code === "forbidden",
    ),
  );
});

test("a token in memory can be replaced", async () => {
  const client = clientOf({ token: WRONG_TOKEN });
  assert.equal((await failureOf(call(client))).code, "unauthenticated");
  client.replaceToken(token);
  assert.equal(await call(client), undefined);
});

/** Returns a client whose calls go into a session, and the paths of the single requests that it sends from then on. */
async function withSession(t: TestContext, options: Partial<ClientOptions>) {
  const client = clientOf(options);
  const request = t.mock.method(http, "request");
  const paths = () => request.mock.calls.map(({ arguments: [options] }) => Object(options).path);
  await eventually(async () => {
    await Promise.all(Array.from({ length: 8 }, () => call(client)));
    request.mock.resetCalls();
    await call(client);
    return paths().length === 0;
  });
  return { client, paths };
}

test("an invalid call in a session fails alone, and as its single request does", async (t) => {
  const reserve = (members: object) => (client: Client) =>
    client.reserve({ tenant: "shop", key: "k", digest: new Uint8Array(16), ...members });
  const calls = [
    reserve({ key: "" }),
    reserve({ key: "\ud800" }),
    reserve({ leaseMs: -1 }),
    reserve({ tenant: "other" }),
    reserve({ digest: undefined, request: { method: "POST", path: "/", body: "x".repeat(1_600_000) } }),
    ...["", "\n", "k".repeat(300), "k".repeat(9000)].map((key) => (client: Client) => client.lookup("shop", key)),
  ];
  const failures = async (client: Client) => {
    const found = [];
    for (const invalid of calls) found.push(await failureOf(invalid(client)));
    return found.map((error) => ({ ...error, message: error.message }));
  };
  const expected = await failures(clientOf({ token }));
  const { client, paths } = await withSession(t, { token });
  assert.deepEqual(await failures(client), expected);
  await call(client);
  assert.equal(paths().filter((path) => path !== "/v1/topology").length, 3);
});

test("a session serves neither a replaced token nor a revoked one", async (t) => {
  const [replaced, revoked] = [await withSession(t, { token }), await createToken("shop", "revoked")];
  replaced.client.replaceToken(WRONG_TOKEN);
  assert.equal((await failureOf(call(replaced.client))).code, "unauthenticated");
  const { client } = await withSession(t, { token: revoked });
  await ctl("token", "revoke", "revoked");
  await eventually(() =>
    call(client).then(
      () => false,
      ({ code }) => code === "unauthenticated",
    ),
  );
});

test("a token file may hold a long JWT", () => {
  const [file, jwt] = [join(temporaryFolder(), "token"), `eyAi.${"b".repeat(8000)}.${"c".repeat(86)}`];
  writeFileSync(file, jwt);
  assert.equal(new AccessToken(undefined, file).header, `Bearer ${jwt}`);
});
