// Sessions in JSON, against scripted nodes.

import assert from "node:assert/strict";
import { createServer } from "node:http";
import type { Socket } from "node:net";
import { createInterface } from "node:readline";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { Caller } from "../src/client/caller.js";
import type { Member } from "../src/client/cluster-view.js";
import { lineSplitter } from "../src/client/session.js";
import { Withdrawals } from "../src/client/withdrawals.js";
import { Client, type ClientOptions } from "../src/index.js";
import {
  atEnd,
  closedAddress,
  eventually,
  failureOf,
  GRANTED,
  type Json,
  run,
  scriptedNode,
  seededRandom,
  serve,
} from "./support.js";

const RESERVE = { tenant: "shop", key: "k", digest: Uint8Array.of(1) };
const MISMATCH = { outcome: "mismatch" };
const COMPLETED = { outcome: "completed", recorded: "answer", expires_at_unix_ms: 1 };
const times = <T>(length: number, call: (nth: number) => T) => Array.from({ length }, (_, nth) => call(nth));
const facts = ({ code, definite }: { code: string; definite: boolean }) => `${code} ${definite}`;
const block = (ms: number) => void Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);

interface Line {
  call: Json;
  socket: Socket;
  answer(body: object, status?: number): void;
}

/** Answers single requests with a mismatch. `script` returns the answer to a line, or nothing to leave it open. */
async function sessionNode(
  script: (call: Json) => object | undefined,
  limits = { max_in_flight: 64, max_new_calls: 56 },
) {
  const node = {
    address: "",
    connections: 0,
    singles: [] as string[],
    sessions: [] as Socket[],
    lines: [] as Line[],
    script,
  };
  const server = createServer(async (req, res) => {
    await text(req);
    if (req.url === "/v1/topology") return res.end('{"partitions":1,"nodes":[],"leaders":[null]}');
    node.singles.push(req.url ?? "");
    return res.end(JSON.stringify(MISMATCH));
  });
  server.on("connection", () => node.connections++);
  server.on("upgrade", (_, socket: Socket) => {
    node.sessions.push(socket.on("end", () => socket.destroy()));
    atEnd(() => socket.destroy());
    socket.write(`HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: holdfast-session\r\n\r\n`);
    socket.write(`${JSON.stringify(limits)}\n`);
    const input = createInterface(socket).on("error", () => {});
    input.on("line", (line) => {
      const call = JSON.parse(line);
      const answer = (body: object, status = 200) =>
        socket.write(`${JSON.stringify({ id: call.id, status, headers: {}, body })}\n`);
      node.lines.push({ call, socket, answer });
      const body = node.script(call);
      if (body) answer(body);
    });
  });
  node.address = await serve(server);
  return node;
}

/** A client whose session is open and idle. Its node then leaves all lines open. */
async function withSession(options: Partial<ClientOptions> = {}, limits?: Parameters<typeof sessionNode>[1]) {
  const node = await sessionNode(() => MISMATCH, limits);
  const client = new Client({
    nodes: [node.address],
    attempts: 1,
    attemptTimeoutMs: 60_000,
    deadlineMs: 60_000,
    ...options,
  });
  atEnd(() => client.close());
  const reserve = (members = {}) => client.reserve({ ...RESERVE, ...members });
  await eventually(async () => (await Promise.allSettled(times(8, reserve))) && node.lines.length > 0);
  Object.assign(node, { script: () => undefined, singles: [], lines: [] });
  const line = (nth: number) => eventually(() => node.lines[nth]);
  return { node, client, reserve, line };
}

test("few calls open no session", async () => {
  const node = await sessionNode(() => MISMATCH);
  const client = new Client({ nodes: [node.address] });
  for (let round = 0; round < 3; round++) await Promise.all(times(2, () => client.reserve(RESERVE)));
  assert.deepEqual([node.sessions.length, node.singles.length], [0, 6]);
});

test("a burst uses one session and few connections, and its script exits without closing the client", async () => {
  const node = await sessionNode(() => MISMATCH);
  const script = `import { Client } from "${new URL("../src/index.js", import.meta.url)}";
    const client = new Client({ nodes: ["${node.address}"] });
    const reserve = () => client.reserve({ tenant: "shop", key: "k", digest: Uint8Array.of(1) });
    console.log((await Promise.all(Array.from({ length: 500 }, reserve))).length);`;
  // An idle session that kept the process alive would be closed only after 30 s.
  const { stdout } = await run(process.execPath, ["--input-type=module", "-e", script], { timeout: 25_000 });
  assert.deepEqual([stdout, node.sessions.length, node.singles.length + node.lines.length], ["500\n", 1, 500]);
  assert.ok(node.connections <= 4 && node.lines.length > 0, `${node.connections} connections`);
});

test("a refused upgrade fails no call, is remembered, and allows the client's limit of connections", async () => {
  let [open, allOpen] = [0, Promise.withResolvers<object>()];
  const node = await scriptedNode(() => {
    if (++open === 20) allOpen.resolve(MISMATCH);
    return allOpen.promise;
  });
  const client = new Client({ nodes: [node.address], attempts: 1, connections: 20 });
  for (let round = 0; round < 2; round++) {
    await Promise.all(times(30, () => client.reserve(RESERVE)));
    [open, allOpen] = [0, Promise.withResolvers<object>()];
  }
  assert.equal(node.upgrades.length, 1);
});

test("a custom fetch has no session", async () => {
  const node = await sessionNode(() => MISMATCH);
  const client = new Client({ nodes: [node.address], fetch });
  await Promise.all(times(20, () => client.reserve(RESERVE)));
  assert.equal(node.sessions.length, 0);
});

test("a lowered limit is obeyed, completions pass it, and a new request is refused without a resend", async () => {
  const { node, reserve, line } = await withSession({ attempts: 4 });
  const first = reserve();
  (await line(0)).socket.write('{"max_new_calls":2,"unknown":1}\n');
  (await line(0)).answer(GRANTED);
  const granted = await first;
  assert.ok(granted.outcome === "granted");
  const jobs = times(3, (nth) => reserve({ key: `${nth}` }));
  const refused = failureOf(reserve({ isNewRequest: true }));
  await line(2);
  const completing = granted.grant.complete({ status: 200 });
  (await line(3)).answer(COMPLETED);
  await completing;
  assert.equal(facts(await refused), "overloaded true");
  const sent = () => node.lines.slice(1).map(({ call }) => `${call.method} ${call.body.key}`);
  assert.deepEqual(sent(), ["reserve 0", "reserve 1", "complete k"]);
  node.script = () => MISMATCH;
  for (const nth of [1, 2]) (await line(nth)).answer(MISMATCH);
  await Promise.all(jobs);
  assert.deepEqual(sent().slice(3), ["reserve 2"]);
});

test("a silent session fails its call as indefinite, and is replaced", async () => {
  const { node, reserve } = await withSession({ attemptTimeoutMs: 400 }, { max_in_flight: 1, max_new_calls: 1 });
  const silent = node.sessions.at(-1) as Socket;
  assert.equal(facts(await failureOf(reserve())), "deadline-passed false");
  assert.equal(node.lines[0]?.call.timeout_ms, 400);
  await eventually(() => silent.destroyed);
  node.script = () => MISMATCH;
  await eventually(async () => (await Promise.allSettled(times(8, reserve))) && node.lines.length > 1);
  assert.notEqual(node.lines[1]?.socket, silent);
});

test("the node's own failure at the time limit is a timeout, and its session is replaced", async () => {
  const { reserve, line } = await withSession({ attemptTimeoutMs: 400 });
  const failed = failureOf(reserve());
  const { answer, socket } = await line(0);
  block(400);
  answer({ code: "outcome-indefinite", retryable: true }, 503);
  assert.equal(facts(await failed), "deadline-passed false");
  await eventually(() => socket.destroyed);
});

test("a session that its node is closing gets no further call, and loses none", async () => {
  const { node, reserve, line } = await withSession();
  const [first, second] = [reserve(), reserve()];
  const { socket } = await line(1);
  socket.write('{"closing":true}\n');
  node.lines[0]?.answer(MISMATCH);
  await first;
  await reserve();
  assert.deepEqual(node.singles, ["/v1/reserve"]);
  node.lines[1]?.answer(MISMATCH);
  await second;
  await eventually(() => socket.destroyed);
});

test("a call in a session needs none of the timers that a user's test may fake", async (t) => {
  const { node, reserve } = await withSession();
  node.script = () => MISMATCH;
  t.mock.timers.enable({ apis: ["setImmediate"] });
  await reserve();
  assert.equal(node.lines.length, 1);
});

test("a place stays taken after its caller has left, and a wait for a silent node is a definite outage", async () => {
  const { node, reserve, line } = await withSession({ attemptTimeoutMs: 400 }, { max_in_flight: 1, max_new_calls: 1 });
  const lost = failureOf(reserve());
  (await line(0)).socket.write("{}\n");
  await lost;
  assert.equal(facts(await failureOf(reserve())), "deadline-passed true");
  assert.equal(node.lines.length, 1);
  await eventually(() => node.lines[0]?.socket.destroyed);
});

for (const [how, end] of Object.entries<(socket: Socket) => void>({
  "is reset": (socket) => socket.resetAndDestroy(),
  "is closed": (socket) => socket.end(),
  "gets a line that is no JSON": (socket) => socket.write("<html>\n"),
  "gets a problem without an id": (socket) => socket.write('{"status":400,"body":{}}\n'),
})) {
  test(`if a session ${how}, its calls are indefinite and waiting ones are served`, async () => {
    const { node, reserve, line } = await withSession({}, { max_in_flight: 2, max_new_calls: 2 });
    const [lost, waiting] = [times(2, () => failureOf(reserve())), times(10, reserve)];
    const { socket } = await line(1);
    node.script = () => MISMATCH;
    end(socket);
    assert.deepEqual((await Promise.all(lost)).map(facts), ["connection-lost false", "connection-lost false"]);
    await Promise.all(waiting);
  });
}

test("after a change of the token, the session answers its calls, gets no other, and is closed", async () => {
  const { node, client, reserve, line } = await withSession({ token: `hfat_${"A".repeat(43)}` });
  const inFlight = reserve();
  const { socket, answer } = await line(0);
  client.replaceToken(`hfat_${"Q".repeat(43)}`);
  await reserve();
  answer(MISMATCH);
  await inFlight;
  await eventually(() => socket.destroyed);
  assert.deepEqual([node.lines.length, node.singles.length], [1, 1]);
});

test("a session gets no further call while its socket takes no more", async () => {
  const { node, reserve, line } = await withSession({ attemptTimeoutMs: 400 });
  const first = failureOf(reserve());
  const { socket } = await line(0);
  socket.pause();
  node.script = () => MISMATCH;
  const request = { method: "POST", path: "/", body: new Uint8Array(1_000_000) };
  const large = await Promise.allSettled(times(30, () => reserve({ digest: undefined, request })));
  await first;
  // The others have failed as definite, or were sent on the connections that replaced the session.
  const written = large.filter((result) => result.status === "rejected" && !result.reason.definite);
  assert.ok(written.length < 30);
});

test("calls whose session is refused as unauthenticated are resent once, outside of it", async () => {
  const { node, reserve, line } = await withSession({ retryBudget: { share: 0, perSecond: 0 } });
  const calls = times(2, reserve);
  const { socket } = await line(1);
  for (const { answer } of node.lines) answer({ code: "unauthenticated", definite: true, retryable: false }, 401);
  await Promise.all(calls);
  await eventually(() => socket.destroyed);
  assert.deepEqual([node.lines.length, node.singles.length], [2, 2]);
});

test("calls with a short deadline do not wait for a session", async () => {
  const node = await sessionNode(() => MISMATCH);
  const client = new Client({ nodes: [node.address], deadlineMs: 3000 });
  await Promise.all(times(20, () => client.reserve(RESERVE)));
  assert.equal(node.singles.length, 20);
  await eventually(() => node.sessions.length === 1);
});

for (const [how, end] of Object.entries<(socket: Socket) => void>({
  "is cut": (socket) => socket.resetAndDestroy(),
  "goes silent": () => {},
})) {
  test(`if a session ${how}, more calls are resent than the budget holds`, async () => {
    const options = { attempts: 2, attemptTimeoutMs: 600, retryBudget: { share: 1e-9, perSecond: 0 } };
    const { node, reserve, line } = await withSession(options);
    const early = times(15, reserve);
    await line(14);
    // These end after the node has answered the resends of the others.
    block(250);
    const late = times(15, reserve);
    const { socket } = await line(29);
    node.script = () => MISMATCH;
    end(socket);
    await Promise.all([...early, ...late]);
  });
}

test("closing the client ends calls in flight and waiting ones", async () => {
  const { client, reserve, line } = await withSession({ attempts: 2 }, { max_in_flight: 1, max_new_calls: 1 });
  const failures = times(2, () => failureOf(reserve()));
  await line(0);
  await client.close();
  assert.deepEqual((await Promise.all(failures)).map(facts), ["client-closed false", "client-closed true"]);
});

test("a blocked event loop times out no call, whether it is unwritten, answered or waiting", async () => {
  const { node, reserve, line } = await withSession({ attemptTimeoutMs: 400 }, { max_in_flight: 1, max_new_calls: 1 });
  const calls = Promise.all(times(2, reserve));
  block(450);
  const { answer } = await line(0);
  node.script = () => GRANTED;
  await new Promise(setImmediate);
  block(450);
  setTimeout(() => answer(MISMATCH), 20);
  assert.deepEqual(
    (await calls).map(({ outcome }) => outcome),
    ["mismatch", "granted"],
  );
});

test("a blocked event loop times out no single request that has no connection yet", async () => {
  const { address } = await scriptedNode(() => MISMATCH);
  const client = new Client({ nodes: [address], attempts: 1, attemptTimeoutMs: 400, connectTimeoutMs: 400 });
  const reserving = client.reserve(RESERVE);
  await new Promise((resolve) => process.nextTick(resolve));
  block(450);
  assert.equal((await reserving).outcome, "mismatch");
});

test("a lease counts from the write, not from the wait before it", async () => {
  const { node, reserve } = await withSession();
  node.script = () => ({ ...GRANTED, start_within_ms: 500 });
  const granting = reserve();
  block(550);
  assert.equal((await granting).outcome, "granted");
});

test("a line has the traceparent of the application's OpenTelemetry", async (t) => {
  const { reserve, line } = await withSession();
  const [name, traceparent] = [Symbol.for("opentelemetry.js.api.1"), `00-${"1".repeat(32)}-${"2".repeat(16)}-01`];
  const inject = (context: string, carrier: object, setter: Json) => setter.set(carrier, "traceparent", context);
  Reflect.set(globalThis, name, { context: { active: () => traceparent }, propagation: { inject } });
  t.after(() => Reflect.deleteProperty(globalThis, name));
  const reserving = reserve();
  (await line(0)).answer(MISMATCH);
  await reserving;
  assert.equal((await line(0)).call.traceparent, traceparent);
});

test("a send that got no connection goes to a suspect node at once, and needs no budget", async () => {
  const last = await scriptedNode(() => ({}));
  const limits = { retryBudget: { share: 1e-9, perSecond: 0 }, backoff: { baseMs: 1e9, capMs: 1e9 } };
  const caller = new Caller({ nodes: [last.address, await closedAddress(), await closedAddress()], ...limits });
  await caller.refresh();
  while (caller.budget.tryResend(0));
  caller.view.suspect(caller.view.members()[0] as Member, Number.POSITIVE_INFINITY);
  await caller.call({ route: { tenant: "shop", key: "k" }, request: () => ({ path: "/k" }) });
  assert.equal(last.calls.length, 1);
});

test("only a Reserve stops waiting half a time limit before its deadline", async () => {
  const limits = { max_in_flight: 1, max_new_calls: 1 };
  const { node, client, reserve, line } = await withSession({ deadlineMs: 2000 }, limits);
  const [first, late, lookup] = [reserve(), failureOf(reserve()), client.lookup("shop", "k")];
  const { answer } = await line(0);
  block(1000);
  answer(MISMATCH);
  await first;
  assert.equal(facts(await late), "overloaded true");
  (await line(1)).answer({ code: "key-unknown", definite: true, retryable: false }, 404);
  await lookup;
  assert.equal(node.lines[1]?.call.method, "lookup");
});

test("a refused Reserve is not resent with less than half a time limit left", async () => {
  const refusal = JSON.stringify({ code: "overloaded", definite: true, retryable: true, retry_after_ms: 3000 });
  const node = await scriptedNode(({ res }) => void res.writeHead(503).end(refusal));
  await failureOf(new Client({ nodes: [node.address], deadlineMs: 4400 }).reserve(RESERVE));
  assert.equal(node.calls.length, 1);
});

test("16,384 calls are withdrawn, 128 at a time", async () => {
  let [open, mostOpen, checked] = [0, 0, 0];
  const call = async ({ request }: Json) => {
    assert.equal(request().path, "/v1/withdraw");
    mostOpen = Math.max(mostOpen, ++open);
    await null;
    [open, checked] = [open - 1, checked + 1];
    return { message: { completed: true } };
  };
  const withdrawals = new Withdrawals({ call } as Json);
  times(17_000, () => withdrawals.add({ route: { tenant: "shop", key: "k" }, request: () => ({ path: "/" }) }));
  await eventually(() => checked > 0);
  assert.deepEqual([checked, mostOpen], [16_384, 128]);
});

test("lines do not depend on how their bytes arrive", (t) => {
  const random = seededRandom((message) => t.diagnostic(message));
  for (let round = 0; round < 300; round++) {
    const lines = times(random(8), () => times(random(12), () => ["a", "é", "€", "😀", "\r"][random(5)]).join(""));
    const [bytes, found] = [Buffer.from(`${lines.map((line) => `${line}\n`).join("")}rest`), [] as string[]];
    const split = lineSplitter(44, (line) => found.push(line));
    for (let from = 0, to = 0; from < bytes.length; from = to) {
      to += random(20);
      split(bytes.subarray(from, to));
    }
    assert.deepEqual(found, lines);
  }
});

test("a line is refused as soon as it is too long", () => {
  const split = lineSplitter(4, () => {});
  split(Buffer.from("abcd\nabcd"));
  assert.throws(() => split(Buffer.from("e")), RangeError);
});
