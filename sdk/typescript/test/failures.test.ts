// The client's promises when nodes fail, against scripted nodes and over both transports.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { idempotency } from "../src/adapters/web.js";
import { Client, type ClientOptions, parseKey } from "../src/index.js";
import { closedAddress, eventually, failureOf, GRANTED, problem, type Received, scriptedNode } from "./support.js";

const RESERVE = { tenant: "shop", key: "k", digest: Uint8Array.of(1) };
const MISMATCH = { outcome: "mismatch" };
const IN_PROGRESS = { outcome: "in_progress", retry_after_ms: 1 };
const COMPLETED = { outcome: "completed", recorded: "answer", expires_at_unix_ms: 1 };
const drop = ({ req }: Received) => void req.socket.destroy();
const facts = ({ code, definite }: { code: string; definite: boolean }) => [code, definite];

for (const [transport, fetcher] of [
  ["node:http", undefined],
  ["fetch", fetch],
] as const) {
  const clientOf = (nodes: string[], options: Partial<ClientOptions> = {}) =>
    new Client({ nodes, fetch: fetcher, backoff: { baseMs: 1, capMs: 2 }, ...options });

  describe(transport, () => {
    test("a resend has the nonce of its call, and another call has another", async () => {
      const node = await scriptedNode((call, nth) => (nth === 0 ? drop(call) : GRANTED));
      const client = clientOf([node.address]);
      const first = await client.reserve(RESERVE);
      await client.reserve(RESERVE);
      const [lost, resent, next] = node.calls.map(({ body }) => body.nonce);
      assert.match(lost, /^[0-9a-f]{32}$/);
      assert.deepEqual([resent === lost, next === lost], [true, false]);
      assert.equal(first.outcome === "granted" && first.grant.fencing.sequence, 9007199254740993n);
    });

    test("one send with an unknown outcome makes the call indefinite", async () => {
      const refusing = await scriptedNode(({ res }) => problem(res, "overloaded"));
      assert.deepEqual(facts(await failureOf(clientOf([refusing.address]).reserve(RESERVE))), ["overloaded", true]);
      assert.equal(refusing.calls.length, 4);
      const losing = await scriptedNode((call, nth) => (nth === 0 ? drop(call) : problem(call.res, "overloaded")));
      assert.deepEqual(facts(await failureOf(clientOf([losing.address]).reserve(RESERVE))), ["overloaded", false]);
      const down = clientOf([await closedAddress()]);
      assert.deepEqual(facts(await failureOf(down.reserve(RESERVE))), ["unreachable", true]);
      assert.equal((await failureOf(down.connect())).code, "unreachable");
    });

    test("only what can succeed is resent, and only a node's problem is trusted", async () => {
      const cases: [(call: Received) => unknown, string, boolean, number][] = [
        [({ res }) => problem(res, "key-invalid", { retryable: false }), "key-invalid", true, 1],
        [({ res }) => problem(res, "overloaded", { retry_after_ms: 60_000 }), "overloaded", true, 1],
        [({ res }) => res.writeHead(502).end("bad gateway"), "status-foreign", false, 4],
        [({ res }) => res.writeHead(200).end("<html>"), "status-foreign", false, 4],
        [({ res }) => res.writeHead(307, { location: "/v1/other" }).end(), "status-foreign", false, 4],
        [({ res }) => res.writeHead(403).end(), "status-foreign", true, 1],
        [() => ({ outcome: "from-the-future" }), "answer-unknown", false, 1],
        [() => ({ ...GRANTED, start_within_ms: undefined }), "answer-unknown", false, 1],
      ];
      for (const [answer, ...expected] of cases) {
        const node = await scriptedNode(answer);
        assert.deepEqual(
          [...facts(await failureOf(clientOf([node.address]).reserve(RESERVE))), node.calls.length],
          expected,
        );
      }
    });

    test("a call ends by its deadline, and resends by the budget", async () => {
      const silent = await scriptedNode(() => undefined);
      const client = await clientOf([silent.address], { deadlineMs: 300, attemptTimeoutMs: 600_000 }).connect();
      assert.deepEqual(facts(await failureOf(client.reserve(RESERVE))), ["deadline-passed", false]);
      const node = await scriptedNode(({ res }) => problem(res, "overloaded"));
      const sparing = clientOf([node.address], { retryBudget: { share: 0.001, perSecond: 0 } });
      for (let calls = 0; calls < 8; calls++) await failureOf(sparing.reserve(RESERVE));
      assert.equal(node.calls.length, 8 + 10);
    });

    test("a resend waits as long as the node requests, and the send after in_progress has the rest of the wait", async () => {
      const node = await scriptedNode(({ res }, nth) =>
        nth ? IN_PROGRESS : problem(res, "overloaded", { retry_after_ms: 150 }),
      );
      await clientOf([node.address]).reserve({ ...RESERVE, waitMs: 10_000 });
      const waits = node.calls.map(({ body }) => body.wait_ms);
      assert.deepEqual(waits.map(Math.sign), [0, 0, 1]);
      assert.ok(waits[2] <= 9860, `${waits}`);
    });

    test("a grant counts from before its send, and a late one is released", async () => {
      const node = await scriptedNode(async ({ path }) =>
        path === "/v1/reserve" ? sleep(60, { ...GRANTED, start_within_ms: 50 }) : { outcome: "released" },
      );
      const client = clientOf([node.address]);
      assert.deepEqual(facts(await failureOf(client.reserve(RESERVE))), ["grant-late", false]);
      await client.close();
      assert.deepEqual(
        node.calls.map(({ path }) => path),
        ["/v1/reserve", "/v1/release"],
      );
      assert.equal((await failureOf(client.reserve(RESERVE))).code, "client-closed");
    });

    test("a grant that arrives after its call was aborted is released", async () => {
      const [controller, aborted] = [new AbortController(), Promise.withResolvers<void>()];
      const node = await scriptedNode(async ({ path }) => {
        controller.abort(new Error("stop"));
        await aborted.promise;
        return path === "/v1/reserve" ? GRANTED : { outcome: "released" };
      });
      const client = clientOf([node.address]);
      await assert.rejects(client.reserve({ ...RESERVE, signal: controller.signal }), /stop/);
      aborted.resolve();
      await client.close();
      assert.equal(node.calls[1]?.path, "/v1/release");
    });

    test("positions only grow, and are not sent to another region", async () => {
      const at = ({ res }: Received, position: number) =>
        res.setHeader("holdfast-epoch", "eu/0=3").setHeader("holdfast-position", position) && MISMATCH;
      const last = Number.MAX_SAFE_INTEGER;
      const near = await scriptedNode((call, nth) => (nth < 3 ? at(call, [7, 5, last][nth] ?? 0) : drop(call)));
      const far = await scriptedNode((call) => at(call, 1000));
      const client = clientOf([near.address], { elsewhere: [far.address] });
      for (let calls = 0; calls < 4; calls++) await client.reserve(RESERVE);
      assert.deepEqual(
        near.calls.map(({ body }) => body.seen),
        [undefined, 7, 7, last],
      );
      assert.deepEqual(
        far.calls.map(({ body }) => [body.seen, body.nonce]),
        [[undefined, near.calls[3]?.body.nonce]],
      );
      assert.equal(parseKey(client.mintKey("shop", "eu"))?.mintEpoch, 3n);
    });

    test("the leader that a node names is called at once, and remembered", async () => {
      const leader = await scriptedNode(() => MISMATCH);
      const follower = await scriptedNode(
        ({ res }) =>
          problem(res.setHeader("holdfast-leader", leader.address), "store-unavailable", { retry_after_ms: 60_000 }),
        () => ({
          partitions: 1,
          leaders: [0],
          nodes: [follower, leader].map(({ address }, node_id): object => ({ node_id, address })),
        }),
      );
      const client = await clientOf([await closedAddress(), follower.address]).connect();
      for (let calls = 0; calls < 3; calls++) await client.reserve(RESERVE);
      assert.deepEqual([follower.calls.length, leader.calls.length], [1, 3]);
    });

    test("begin replaces a key in doubt only if no send can have been granted", async () => {
      const doubt = ({ res, body }: Received) =>
        res.setHeader("holdfast-epoch", "eu/0=2") &&
        (body.key.includes(".2.") ? GRANTED : { outcome: "in_doubt", retry_after_ms: 1 });
      const { key: _, ...reserve } = RESERVE;
      const fresh = await clientOf([(await scriptedNode(doubt)).address]).begin("eu", reserve);
      assert.deepEqual([fresh.outcome, parseKey(fresh.key)?.mintEpoch], ["granted", 2n]);
      const losing = await scriptedNode((call, nth) => (nth === 0 ? drop(call) : doubt(call)));
      const kept = await clientOf([losing.address]).begin("eu", reserve);
      assert.deepEqual([kept.outcome, kept.key], ["in_doubt", losing.calls[0]?.body.key]);
    });
  });
}

test("a grant cannot be started after its time", async () => {
  const node = await scriptedNode(() => ({ ...GRANTED, start_within_ms: 1000 }));
  const result = await (await new Client({ nodes: [node.address] }).connect()).reserve(RESERVE);
  assert.ok(result.outcome === "granted");
  await eventually(() => result.grant.remainingMs === 0);
  assert.throws(() => result.grant.start(), { code: "grant-late" });
});

test("calls that wait do not take the connections of a completion", async () => {
  const node = await scriptedNode(({ path, body }, nth) =>
    nth === 0 ? IN_PROGRESS : body.wait_ms ? undefined : path === "/v1/reserve" ? GRANTED : COMPLETED,
  );
  const client = new Client({ nodes: [node.address], connections: 1 });
  const waiting = failureOf(client.reserve({ ...RESERVE, waitMs: 60_000 }));
  await eventually(() => node.calls.length === 2);
  const result = await client.reserve(RESERVE);
  assert.equal(result.outcome === "granted" && (await result.grant.complete({ status: 200 })).recorded, "answer");
  await client.close();
  assert.deepEqual(facts(await waiting), ["client-closed", false]);
});

test("a job's result is reported until the store has it", async () => {
  const node = await scriptedNode(({ res }, nth) =>
    nth === 0 ? GRANTED : nth < 3 ? problem(res, "store-unavailable") : COMPLETED,
  );
  const ran = await new Client({ nodes: [node.address], attempts: 1 }).run("k", null, () => 7);
  assert.deepEqual([ran, node.calls.length], [{ status: "executed", value: 7 }, 4]);
});

test("invalid options are refused at once", () => {
  const nodes = ["127.0.0.1:1"];
  const cases: [ClientOptions, RegExp][] = [
    [{ nodes: [] }, /no address/],
    [{ nodes: ["a:1/path"] }, /not an address/],
    [{ nodes: ["https://a:1", "http://b:1"] }, /https:\/\/HOST:PORT/],
    [{ nodes: ["http://a:1"], tls: {} }, /https:\/\/HOST:PORT/],
    [{ nodes, attempts: 0 }, /attempts is 0/],
    [{ nodes, token: "another secret" }, /^TypeError: the text is not an access token/],
    [{ nodes, tokenFile: `hfat_${"a".repeat(43)}` }, /is a token, not a path/],
    [{ nodes, tls: { caFile: process.argv[1] } }, /tls files are not usable/],
  ];
  for (const [options, message] of cases) assert.throws(() => new Client(options), message);
});

test("a refusal before an outage does not fail open", async () => {
  const token = `hfat_${"A".repeat(43)}`;
  for (const outage of [drop, ({ res }: Received) => void res.writeHead(502).end()]) {
    const node = await scriptedNode((call) => {
      if (call.path !== "/v1/reserve" || !call.req.headers.authorization?.endsWith(token)) return outage(call);
      client.replaceToken(`hfat_${"Q".repeat(43)}`);
      return problem(call.res, "unauthenticated", { retryable: false });
    });
    const client: Client = new Client({ nodes: [node.address], token, attempts: 1, log() {} });
    const handler = idempotency(client, { reportTraffic: false, rules: { fail: "open" } })(() => new Response("paid"));
    const request = new Request("http://shop.test/", { method: "POST", headers: { "idempotency-key": "k" } });
    assert.match(await (await handler(request)).text(), /store-refused/);
  }
});
