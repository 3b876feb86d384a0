// What the conformance suite cannot see of receivers and callers.

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { test } from "node:test";
import fastifyJwt from "@fastify/jwt";
import { getRequestListener } from "@hono/node-server";
import express from "express";
import { expressjwt } from "express-jwt";
import Fastify from "fastify";
import { Hono } from "hono";
import { jwt, sign } from "hono/jwt";
import * as forExpress from "../src/adapters/express.js";
import * as forFastify from "../src/adapters/fastify.js";
import * as forHono from "../src/adapters/hono.js";
import { idempotency, type WebOptions } from "../src/adapters/web.js";
import { idOfUser } from "../src/http/identity.js";
import { Client, newKey } from "../src/index.js";
import { resultOf, SERVICES } from "./services.js";
import { GRANTED, type Json, problem, scriptedNode, serve, startStore } from "./support.js";

const CONTRACT = {
  ...{ revision: 1, severity: "high", stage: "optional", consistency: "home", fail: "closed", on_lapse: "hold" },
  ...{ lease_ms: 30_000, retention_ms: 60_000, max_body_bytes: 1024, headers: ["*"], fingerprint_headers: [] },
};
const logged: Json[] = [];
const client = new Client({ nodes: [(await startStore()).address], log: (_message, fields) => logged.push(fields) });
const service = (options: WebOptions) =>
  idempotency(client, { reportTraffic: false, ...options })(() => new Response("done"));

test("an unverified webhook needs a receiver and one place, and takes no secrets", () => {
  const changes = [
    { receiver: "" },
    { header: undefined },
    { header: "x id" },
    { members: ["/id"] },
    { secrets: ["s"] },
  ];
  for (const change of changes)
    assert.throws(() => service({ webhook: { receiver: "shop", header: "x-id", ...change } as never }), TypeError);
});

test("without the header Host, the key belongs to the host of the URL", async () => {
  const [handler, headers] = [service({}), { "idempotency-key": newKey(), "x-api-key": "secret" }];
  const results: string[] = [];
  for (const host of ["shop.test", "other.test", "shop.test:8443"]) {
    const response = await handler(new Request(`http://${host}/`, { method: "POST", headers }));
    results.push(response.headers.get("idempotency-status") ?? (await response.json()).code);
  }
  assert.deepEqual(results, ["executed", "other-caller", "replayed"]);
});

test("a rule that is a text is not taken for true", () => {
  for (const name of ["repeatable", "sharedKeys"])
    assert.throws(() => service({ rules: { [name]: "false" } }), /true or false/);
});

/** The results of one request that is sent with each set of headers in turn. */
async function resultsOf(address: string, ...sends: Record<string, string>[]): Promise<string[]> {
  const [key, results] = [newKey(), [] as string[]];
  for (const headers of sends)
    results.push(await resultOf(address, { headers: { ...headers, "idempotency-key": key } }));
  return results;
}

const SECRET = "the secret of this test";
const QUIET = { reportTraffic: false };
/** A new token each time. */
const bearer = async (claims: object) => ({
  authorization: `Bearer ${await sign({ ...claims, jti: newKey() }, SECRET)}`,
});

const WITH_JWT: Record<string, () => Promise<string>> = {
  "express-jwt"() {
    const verify = expressjwt({ secret: SECRET, algorithms: ["HS256"], credentialsRequired: false });
    return serve(express().use(verify, forExpress.idempotency(client, QUIET), (_req, res) => res.send("done")));
  },
  async "@fastify/jwt"() {
    const app = Fastify().register(fastifyJwt, { secret: SECRET });
    app.addHook("onRequest", async (request) => void (request.headers.authorization && (await request.jwtVerify())));
    await app
      .register(forFastify.idempotency(client, QUIET))
      .post("/", async () => "done")
      .ready();
    return serve(app.server);
  },
  "hono/jwt"() {
    const verify = jwt({ secret: SECRET, alg: "HS256" });
    const app = new Hono().use((c, next) => (c.req.header("authorization") ? verify(c, next) : next()));
    return serve(
      getRequestListener(app.use(forHono.idempotency(client, QUIET)).post("/", (c) => c.text("done")).fetch),
    );
  },
};

for (const [name, start] of Object.entries(WITH_JWT)) {
  test(`${name}: a renewed token gets the replay, but no other user, account or issuer does`, async () => {
    const [address, ada] = [await start(), { iss: "shop", sub: "ada", org_id: 1 }];
    const others = [
      { ...ada, sub: "bob" },
      { ...ada, org_id: 2 },
      { ...ada, iss: "bank" },
    ];
    const strangers = [...(await Promise.all(others.map(bearer))), {}];
    assert.deepEqual(await resultsOf(address, await bearer(ada), await bearer(ada), ...strangers), [
      "executed",
      "replayed",
      ...strangers.map(() => "other-caller"),
    ]);
    const [one, other] = [await bearer({ iss: "shop" }), await bearer({ iss: "shop" })];
    assert.deepEqual(await resultsOf(address, one, other, one), ["executed", "other-caller", "replayed"]);
  });
}

test("Passport: a new session of the user gets the replay, and no other visitor does", async () => {
  const require = createRequire(import.meta.url);
  const passport = new (require("passport").Passport)();
  passport.serializeUser((user: Json, done: Json) => done(null, user.id));
  passport.deserializeUser((id: string, done: Json) => done(null, { id }));
  const app = express()
    .use(require("express-session")({ secret: SECRET, resave: false, saveUninitialized: false }), passport.session())
    .get("/login/:id", (req: Json, res) => req.login({ id: req.params.id }, () => res.end()))
    .use(forExpress.idempotency(client, QUIET), (_req, res) => res.send("done"));
  const address = await serve(app);
  const login = async (id: string) => {
    const { headers } = await fetch(`http://${address}/login/${id}`);
    return { cookie: headers.get("set-cookie")?.split(";")[0] ?? "" };
  };
  const results = await resultsOf(address, await login("ada"), await login("ada"), await login("bob"), {});
  assert.deepEqual(results, ["executed", "replayed", "other-caller", "other-caller"]);
});

test("a token that nothing has verified, and a user that Passport does not know, name nobody", async () => {
  const app = express().use((req, _res, next) => Object.assign(req, { user: { id: 7 } }) && next());
  const address = await serve(app.use(forExpress.idempotency(client, QUIET), (_req, res) => res.send("done")));
  const results = await resultsOf(address, await bearer({ sub: "ada" }), await bearer({ sub: "ada" }));
  assert.deepEqual(results, ["executed", "other-caller"]);
});

test("only a certain id names a user", () => {
  const circular: Json = { id: 1, account: {} };
  circular.account.owner = circular;
  const uncertain = [null, "ada", { name: "Ada" }, { id: "" }, { id: 0 }, { id: {} }, { id: 2 ** 53 }, { id: "guest" }];
  for (const user of [...uncertain, { id: 1, isAnonymous: true }, circular]) assert.equal(idOfUser(user), undefined);
  assert.equal(idOfUser({ id: 1, account: { id: 5, cents: 1 } }), idOfUser({ id: "1", account: { id: 5, cents: 2 } }));
  assert.notEqual(idOfUser({ id: 1, provider: "github" }), idOfUser({ id: 1, provider: "google" }));
  assert.notEqual(idOfUser({ sub: "ada", act: { sub: "a" } }), idOfUser({ sub: "ada", act: { sub: "b" } }));
});

for (const [name, serviceOf] of Object.entries(SERVICES)) {
  test(`${name}: the option names the caller, and anonymous ones are not one caller`, async () => {
    const ids: Json[] = [7, "7", "", "", null, Promise.resolve(7n)];
    const address = await serviceOf(client, () => 200, { ...QUIET, caller: () => ids.shift() });
    const token = (value: string) => ({ authorization: value });
    assert.deepEqual(await resultsOf(address, token("a"), token("b")), ["executed", "replayed"]);
    assert.deepEqual(await resultsOf(address, token("a"), token("b"), token("a")), [
      "executed",
      "other-caller",
      "replayed",
    ]);
    assert.deepEqual(await resultsOf(address, {}), ["executed"]);
    await assert.rejects(async () => serviceOf(client, () => 200, { caller: "id" as never }), /caller is no function/);
  });
}

test("a caller function that throws or returns an object fails the request", async () => {
  const request = () => new Request("http://shop.test/", { method: "POST", headers: { "idempotency-key": newKey() } });
  await assert.rejects(service({ caller: () => assert.fail("no database") })(request()), /no database/);
  await assert.rejects(service({ caller: () => ({ id: 1 }) as never })(request()), /type object/);
});

test("a named caller gets its cookies with a new session, and another that shares the key does not", async () => {
  const caller = ({ headers }: Request) => headers.get("x-user");
  const protect = idempotency(client, { ...QUIET, caller, rules: { sharedKeys: true, headers: ["*", "set-cookie"] } });
  const [handler, key] = [protect(() => new Response("done", { headers: { "set-cookie": "cart=1" } })), newKey()];
  const cookies = [];
  for (const user of ["ada", "ada", "bob"]) {
    const headers = { "idempotency-key": key, "x-user": user, cookie: `session=${newKey()}` };
    cookies.push(
      (await handler(new Request("http://shop.test/", { method: "POST", headers }))).headers.get("set-cookie"),
    );
  }
  assert.deepEqual(cookies, ["cart=1", "cart=1", null]);
});

test("the advice of a refusal goes to the log once a minute, and never to the caller", async () => {
  const [handler, key] = [service({ endpoint: "shelves" }), newKey()];
  logged.length = 0;
  for (const shelf of ["one", "two", "three"]) {
    const headers = { "idempotency-key": key, "x-shelf": shelf };
    const response = await handler(new Request("http://shop.test/", { method: "POST", headers }));
    assert.doesNotMatch(await response.text(), /x-shelf/);
  }
  assert.equal(logged.length, 1);
  assert.match(logged[0]?.advice, /x-shelf/);
});

test("a question of the store is answered once, and no credential leaves the service", async () => {
  const node = await scriptedNode(({ path, body, res }) => {
    if (path === "/v1/end") return { outcome: "released" };
    if (path.startsWith("/v1/contract")) return CONTRACT;
    if (path !== "/v1/reserve") return problem(res, "unknown", { retryable: false });
    const isAnswered = body.sender.joint_digest && body.key === "order-7";
    return isAnswered ? GRANTED : { outcome: "other_caller", digest_fields: ["authorization"] };
  });
  const headers = { "set-cookie": "hidden", "x-auth-token": "hidden", server: "Varnish" };
  const protect = idempotency(new Client({ nodes: [node.address] }), QUIET);
  const handler = protect(() => new Response(null, { status: 401, headers }));
  const statuses = [];
  for (const key of ["order-7", "order-8"]) {
    const headers = { "idempotency-key": key, authorization: "Bearer ada", "x-vercel-oidc-token": "hidden" };
    statuses.push((await handler(new Request("http://shop.test/pay?now", { method: "POST", headers }))).status);
  }
  const bodies = node.calls.flatMap(({ body }) => body ?? []);
  const joint = "e01796df9e616c93d01672f6";
  assert.deepEqual([statuses, bodies.length], [[401, 409], 5]);
  assert.deepEqual(
    bodies.slice(0, 3).map(({ sender }) => sender.joint_digest),
    [undefined, joint, joint],
  );
  assert.deepEqual([bodies[2].path, bodies[2].other_headers], ["/pay", [["server", "Varnish"]]]);
  assert.doesNotMatch(JSON.stringify(bodies), /hidden|Bearer/);
});

test("a request with more headers than the store compares is refused", async () => {
  const headers = Array.from({ length: 257 }, (_, nth): [string, string] => [`x-${nth}`, "1"]);
  const request = new Request("http://shop.test/", {
    method: "POST",
    headers: [...headers, ["idempotency-key", newKey()]],
  });
  assert.equal((await (await service({})(request)).json()).code, "request-not-comparable");
});
