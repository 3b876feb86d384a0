// What a request that fails open does after its Reserve has failed. The conformance suite has the table of real faults.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import type { ServerResponse } from "node:http";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { idempotency, type WebOptions } from "../src/adapters/web.js";
import type { Caller } from "../src/client/caller.js";
import type { Member } from "../src/client/cluster-view.js";
import { Looks, look } from "../src/client/look.js";
import { isOwnError } from "../src/client/own-errors.js";
import type { Finding } from "../src/client/verdict.js";
import { Client, type ClientOptions, HoldfastError } from "../src/index.js";
import { now } from "../src/platform/clock.js";
import { within } from "../src/platform/timers.js";
import {
  atEnd,
  eventually,
  problem,
  type Received,
  run,
  scriptedNode,
  serve,
  startStore,
  temporaryFolder,
} from "./support.js";

const { address } = await startStore();
const OPEN = { reportTraffic: false, rules: { fail: "open" } } as const;
const UNUSED = { outcome: "unused", confirmed: false, healthy: false, released: false };
const unavailable = ({ res }: Received) => problem(res, "store-unavailable");

async function connected(options: Partial<ClientOptions> = {}): Promise<Client> {
  const client = new Client({ nodes: [address], attempts: 1, log() {}, ...options });
  atEnd(() => client.close());
  return client.connect();
}

/** Returns the function that makes a request, and has its `Idempotency-Status`, or else its status. */
function serviceOf(client: Client, options: WebOptions = {}) {
  const handler = idempotency(client, { ...OPEN, ...options })(() => new Response("paid"));
  return async (key: string, body = "{}", headers: object = { "idempotency-key": key }) => {
    const response = await handler(new Request("http://shop.test/", { method: "POST", body, headers: { ...headers } }));
    return response.headers.get("idempotency-status") ?? response.status;
  };
}

/** A `fetch` that fails the paths in `broken`. */
function breakable(fail = (): Response => assert.fail("no network")) {
  const state = {
    broken: /^$/,
    paths: [] as string[],
    fetch: (async (url, init) => {
      state.paths.push(new URL(`${url}`).pathname);
      return state.broken.test(`${url}`) ? fail() : fetch(url, init);
    }) as typeof fetch,
  };
  return state;
}

test("while the store can be asked, only an unused key runs", async () => {
  const network = breakable();
  const client = await connected({ fetch: network.fetch });
  const [post, completed, running] = [serviceOf(client), randomUUID(), randomUUID()];
  assert.equal(await post(completed), "executed");
  await client.reserve({ tenant: "default", key: running, digest: new Uint8Array(32) });
  const reused = await post(completed, "[]");
  assert.ok(!network.paths.includes("/v1/peek"));
  network.broken = /reserve/;
  const results = [await post(completed), await post(completed, "[]"), await post(running), await post(randomUUID())];
  assert.deepEqual(results, ["replayed", reused, 503, "unprotected"]);
});

for (const blocked of [["/v1/peek"], ["/v1/peek", "/v1/topology"]]) {
  test(`a completed key does not run again behind a proxy that blocks ${blocked.join(" and ")}`, async () => {
    let isBroken = false;
    const proxy = await serve(async (req, res) => {
      const body = await text(req);
      if (isBroken && blocked.includes(`${req.url}`)) return void res.writeHead(404).end();
      if (isBroken && req.url === "/v1/reserve") return void res.destroy();
      const init = body ? { method: "POST", headers: { "content-type": "application/json" }, body } : {};
      const response = await fetch(`http://${address}${req.url}`, init);
      res.writeHead(response.status).end(await response.text());
    });
    const [post, key] = [serviceOf(await connected({ nodes: [proxy], discover: false })), randomUUID()];
    assert.equal(await post(key), "executed");
    isBroken = true;
    assert.equal(await post(key), 503);
  });
}

test("a key that another caller has completed does not run", async () => {
  const network = breakable();
  const post = serviceOf(await connected({ fetch: network.fetch }));
  const key = randomUUID();
  const postAs = (authorization: string) => post(key, "{}", { "idempotency-key": key, authorization });
  assert.equal(await postAs("ada"), "executed");
  network.broken = /reserve/;
  assert.deepEqual([await postAs("bob"), await post(randomUUID())], [409, "unprotected"]);
});

test("a process without free files runs no key, over either transport", async () => {
  const script = `import { openSync } from "node:fs";
    import { Client } from "${new URL("../src/index.js", import.meta.url)}";
    import { idempotency } from "${new URL("../src/adapters/web.js", import.meta.url)}";
    const request = () => new Request("http://shop.test/", { method: "POST", headers: { "idempotency-key": "k" } });
    const handlers = [undefined, fetch].map((fetch) => {
      const client = new Client({ nodes: ["${address}"], fetch, attempts: 1, attemptTimeoutMs: 500, log() {} });
      return idempotency(client, ${JSON.stringify(OPEN)})(() => new Response("paid"));
    });
    console.log("%s", request().method);
    try { for (;;) openSync("/dev/null"); } catch {}
    for (const handler of handlers) console.log("%d", (await handler(request())).status);`;
  const command = 'ulimit -n 128; exec "$0" --input-type=module -e "$1"';
  assert.equal((await run("sh", ["-c", command, process.execPath, script])).stdout, "POST\n503\n503\n");
});

test("a machine without IPv6 is not short of ports", () => {
  const refused = { code: "ECONNREFUSED", address: "127.0.0.1" };
  const causes = ["::1", "10.0.0.1"].map((address) => ({ errors: [{ code: "EADDRNOTAVAIL", address }, refused] }));
  assert.deepEqual(
    causes.map((cause) => isOwnError({ cause })),
    [false, true],
  );
});

const PROBLEM = { code: "store-unavailable", definite: true, retryable: true };
for (const [name, fail] of Object.entries({
  throws: undefined,
  "answers 503": () => new Response("down", { status: 503 }),
  "answers with a node's problem": () => Response.json(PROBLEM, { status: 503 }),
})) {
  test(`a request runs in a user's test whose fetch ${name}, also with fake timers`, async (t) => {
    const [early, late] = [breakable(fail), breakable(fail)];
    const options = { nodes: [address], attempts: 1, attemptTimeoutMs: 1000, log() {} };
    const clients = [
      new Client({ ...options, fetch: early.fetch }),
      await connected({ ...options, fetch: late.fetch }),
    ];
    early.broken = late.broken = /./;
    t.mock.timers.enable({ apis: ["setTimeout"] });
    for (const client of clients) assert.equal(await serviceOf(client)("k"), "unprotected");
  });
}

test("a request runs in a user's test that advances fake timers faster than a look ends", async (t) => {
  const client = new Client({ nodes: [address], attempts: 1, fetch: () => assert.fail("no network"), log() {} });
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const ticking = setInterval(() => t.mock.timers.tick(10_000), 1);
  assert.equal(await serviceOf(client)("k").finally(() => clearInterval(ticking)), "unprotected");
});

test("a proxy that refuses a whole look, and passes a later call, is no outage", async () => {
  const network = breakable(() => new Response("too many", { status: 503 }));
  const client = await connected({ fetch: network.fetch, attemptTimeoutMs: 1500 });
  const [post, key] = [serviceOf(client), randomUUID()];
  assert.equal(await post(key), "executed");
  network.paths.length = 0;
  network.broken = /reserve|topology/;
  const retry = post(key);
  await eventually(() => network.paths.filter((path) => path === "/v1/topology").length >= 8);
  await client.lookup("default", key);
  assert.equal(await retry, "replayed");
});

test("the silence of a look that began before a node was heard does not count", async () => {
  let topologies = 0;
  const node = { heardAt: Number.NEGATIVE_INFINITY } as Member;
  const healthy = { status: 200, message: { partitions: 1, nodes: [], leaders: [null], healthy: true } };
  const sendOnce = () => (++topologies === 1 ? new Promise(() => {}) : Promise.resolve(healthy));
  const looks = new Looks({ sendLimitMs: 600, view: { members: () => [node, node] }, sendOnce } as unknown as Caller);
  looks.startEarly(node, now());
  node.heardAt = now();
  await eventually(() => now() > node.heardAt);
  assert.equal(await looks.finding(node), "healthy");
});

test("a request runs at once if nothing listens at the address", async () => {
  const network = breakable(() => {
    throw new TypeError("fetch failed", { cause: { code: "ECONNREFUSED" } });
  });
  const client = await connected({ fetch: network.fetch, attemptTimeoutMs: 4000 });
  network.broken = /./;
  assert.equal(await within(3000, serviceOf(client)("k")), "unprotected");
});

/** Runs `body` in a process whose `post` makes a request, with a store that accepts connections and says nothing. */
async function withFrozenStore(body: string): Promise<string> {
  const script = `import * as fs from "node:fs";
    import { createServer } from "node:net";
    import { Client } from "${new URL("../src/index.js", import.meta.url)}";
    import { idempotency } from "${new URL("../src/adapters/web.js", import.meta.url)}";
    const server = createServer((socket) => socket.unref().on("error", () => {})).unref();
    await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve));
    const nodes = ["localhost:" + server.address().port];
    const client = new Client({ nodes, attempts: 1, attemptTimeoutMs: 400, log() {} });
    const handler = idempotency(client, ${JSON.stringify(OPEN)})(() => new Response("paid"));
    const init = { method: "POST", headers: { "idempotency-key": "k" } };
    const post = async () => (await handler(new Request("http://shop.test/", init))).status;
    ${body}`;
  return (await run(process.execPath, ["--input-type=module", "-e", script])).stdout;
}

for (const [name, connects] of [
  ["a look", true],
  ["a refresh of the topology", false],
] as const) {
  test(`${name} that no request waits for keeps no process alive`, async () => {
    // Without a topology, the Reserve starts a refresh. With one, it starts a look when it is late. The node leaves that
    // request open, and answers the Reserve only after it has arrived.
    const asked = Promise.withResolvers<void>();
    let topologies = 0;
    const node = await serve((req, res) => {
      if (req.url !== "/v1/topology") void asked.promise.then(() => res.end(JSON.stringify({ outcome: "mismatch" })));
      else if (!connects || ++topologies > 1) asked.resolve();
      else res.end(JSON.stringify({ partitions: 1, nodes: [], leaders: [null], healthy: true }));
    });
    // No time limit ends during the test, so a process that waits for one hangs.
    const limits = { attemptTimeoutMs: 3_600_000, deadlineMs: 3_600_000, connectTimeoutMs: 3_600_000 };
    const script = `import { Client } from "${new URL("../src/index.js", import.meta.url)}";
      const client = new Client(${JSON.stringify({ nodes: [node], attempts: 1, ...limits })});
      if (${connects}) await client.connect();
      const reserve = { tenant: "shop", key: "k", digest: Uint8Array.of(1), failsOpen: ${connects} ? {} : undefined };
      console.log((await client.reserve(reserve)).outcome);`;
    const { stdout } = await run(process.execPath, ["--input-type=module", "-e", script], { timeout: 25_000 });
    assert.equal(stdout, "mismatch\n");
  });
}

test("a process whose thread pool is too full to resolve a name runs no key", async () => {
  const fifo = join(temporaryFolder(), "fifo");
  await run("mkfifo", [fifo]);
  const body = `for (let job = 0; job < 8; job++) fs.open("${fifo}", "r", () => {});
    console.log("%d", await post());
    fs.openSync("${fifo}", "w");`;
  assert.equal(await withFrozenStore(body), "503\n");
});

test("a request runs in a user's test that replaces reserve", async (t) => {
  const client = await connected();
  const outage = new HoldfastError({ code: "unreachable", message: "mocked", definite: true, retryAfterMs: 0 });
  t.mock.method(client, "reserve", () => Promise.reject(outage));
  assert.equal(await serviceOf(client)("k"), "unprotected");
});

type Fake = [healthy: boolean | undefined, peek: (call: Received) => unknown];
for (const [name, nodes, expected] of [
  [
    "a proxy's 503 before a node that is cut off runs nothing",
    [[false, ({ res }) => void res.writeHead(503).end()]],
    503,
  ],
  ["nor does its own 200 there", [[false, () => ({ status: "ok" })]], 503],
  ["nor does its 503 before a healthy node", [[true, ({ res }) => void res.writeHead(503).end()]], 503],
  ["nor does a body that came too late", [[false, ({ res }) => problem(res, "body-timeout")]], 503],
  ["a node that does not say that it is unhealthy counts as healthy", [[undefined, unavailable]], 503],
  ["nor does a Peek that is cut", [[false, ({ res }) => void res.destroy()]], 503],
  ["the word of a node that is cut off counts", [[false, () => UNUSED]], "unprotected"],
  ["so does its failure", [[false, unavailable]], "unprotected"],
  ["it does not where a healthy node answers at its address", [[true, () => UNUSED]], 503],
  [
    "nor beside a healthy node without a word",
    [
      [false, () => UNUSED],
      [true, unavailable],
    ],
    503,
  ],
  [
    "nor beside one that knows the key",
    [
      [false, () => UNUSED],
      [false, () => ({ outcome: "in_use" })],
    ],
    503,
  ],
  ["a replay that cannot be read runs nothing", [[true, () => ({ outcome: "replay" })]], 503],
] satisfies [string, Fake[], unknown][]) {
  test(name, async () => {
    const start = ([healthy, peek]: Fake) =>
      scriptedNode(
        (call) => (call.path === "/v1/peek" ? peek(call) : unavailable(call)),
        () => ({ partitions: 1, nodes: [], leaders: [null], healthy }),
      );
    const started = await Promise.all(nodes.map(start));
    assert.equal(await serviceOf(await connected({ nodes: started.map(({ address }) => address) }))("k"), expected);
  });
}

test("an overload runs nothing without a confirmed word, unless the node is cut off", async () => {
  const results = [];
  for (const healthy of [true, false]) {
    const node = await scriptedNode(
      ({ path, res }) => (path === "/v1/peek" ? { ...UNUSED, healthy } : problem(res, "overloaded")),
      () => ({ partitions: 1, nodes: [], leaders: [null], healthy }),
    );
    results.push(await serviceOf(await connected({ nodes: [node.address] }))("k"));
  }
  assert.deepEqual(results, [503, "unprotected"]);
});

test("requests that fail together share one look, and its connection replaces the older ones", async () => {
  let topologies = 0;
  const node = await scriptedNode(
    ({ path, res }) => (path === "/v1/peek" ? { outcome: "mismatch" } : void res.writeHead(502).end()),
    () => ({ partitions: 1, nodes: [], leaders: [null], healthy: ++topologies > 0 }),
  );
  const client = await connected({ nodes: [node.address] });
  const failsOpen = true;
  const reserve = () => client.reserve({ tenant: "shop", key: "k", digest: Uint8Array.of(1), failsOpen });
  await Promise.all([reserve(), reserve()]);
  const socketsOf = (of: string) => node.calls.filter(({ path }) => path === of).map(({ req }) => req.socket);
  assert.ok(!socketsOf("/v1/peek").some((socket) => socketsOf("/v1/reserve").includes(socket)));
  assert.ok(topologies <= 3, `${topologies} topologies`);
});

for (const [name, ids, healthy, expected] of [
  ["a look at a node's own address closes no connection", [1], true, { opened: 2, usable: 2 }],
  ["it goes on after an unhealthy node, because the address may be a balancer", [1], false, { opened: 9, usable: 1 }],
  ["an address that several nodes publish counts as a balancer", [1, 2], true, { opened: 2, usable: 1 }],
  ["so there may be a better node behind it", [1, 2], false, { opened: 9, usable: 1 }],
] as const) {
  test(name, async () => {
    const sockets = new Set<unknown>();
    const lookups: ServerResponse[] = [];
    const address: string = await serve((req, res) => {
      sockets.add(req.socket);
      const nodes = ids.map((node_id) => ({ node_id, address }));
      if (req.url === "/v1/topology") res.end(JSON.stringify({ partitions: 1, nodes, leaders: [null], healthy }));
      else if (req.url === "/v1/peek") res.end(JSON.stringify({ ...UNUSED, healthy }));
      else if (!req.url?.startsWith("/v1/keys/")) problem(res, "store-unavailable");
      else if (lookups.push(res) === 2) for (const each of lookups) problem(each, "key-unknown", { retryable: false });
    });
    const client = await connected({ nodes: [address] });
    assert.equal(await serviceOf(client)("k"), "unprotected");
    const opened = sockets.size;
    await Promise.all([client.lookup("shop", "a"), client.lookup("shop", "b")]);
    assert.deepEqual({ opened, usable: 2 - (sockets.size - opened) }, expected);
  });
}

test("a look tries further connections until a node can serve, and outlasts a pause of the process", async () => {
  const block = () => void Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 200);
  const cases: [(Finding | (() => void))[], Finding, number][] = [
    [["healthy"], "healthy", 1],
    [["silent"], "silent", 8],
    [["refused"], "refused", 8],
    [["refused", "silent"], "silent", 8],
    [[() => {}, "refused"], "silent", 12],
    [[() => {}], "silent", 12],
    [[block, () => {}, "unhealthy", "healthy"], "healthy", 4],
    [["unknown", "unhealthy", "silent"], "unknown", 8],
  ];
  for (const [ways, ...expected] of cases) {
    let opened = 0;
    const greet = () => {
      const way = ways[opened++ % ways.length] as (typeof ways)[number];
      return typeof way === "string" ? Promise.resolve(way) : new Promise<Finding>(way);
    };
    assert.deepEqual([await within(10_000, look(greet, 8, 120)), opened], expected);
  }
});

test("a renewal whose connection hangs notices a store that has returned", async () => {
  let opened = 0;
  const greet = () => new Promise<Finding>((resolve) => ++opened === 3 && resolve("healthy"));
  assert.equal(await within(10_000, look(greet, 1, 120)), "healthy");
});
