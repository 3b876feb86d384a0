// Parts without I/O: the clock, the budgets, routing, and properties of the parsers.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { test } from "node:test";
import { ClusterView, type Member } from "../src/client/cluster-view.js";
import { envelopeMessage, requestMessage, toJson } from "../src/client/wire.js";
import { parseHttpDate } from "../src/http/admission.js";
import { checkRuleOptions } from "../src/http/rules.js";
import { FencingToken, KeyError } from "../src/index.js";
import { keyFromHeader, quoteKey } from "../src/keys.js";
import { MemoryBudget } from "../src/middleware/buffering.js";
import { suspendAwareClock } from "../src/platform/clock.js";
import { PortableSha256 } from "../src/platform/sha256.js";
import { backoffMs, RetryBudget } from "../src/retry.js";
import { formatJournal, parseJournal, refusalOf } from "../src/saga/journal.js";
import { type Json, seededRandom } from "./support.js";

test("the clock counts a suspend, and no step of the wall clock", () => {
  const time = { monotonic: 0, wall: 1e12, uptime: 5000 };
  const sources = { monotonic: () => time.monotonic, wall: () => time.wall };
  const withUptime = suspendAwareClock({ ...sources, uptime: { read: () => time.uptime, resolutionMs: 10 } });
  const without = suspendAwareClock(sources);
  const pass = (monotonic: number, wall: number, uptime: number) => {
    Object.assign(time, {
      monotonic: time.monotonic + monotonic,
      wall: time.wall + wall,
      uptime: time.uptime + uptime,
    });
    return [withUptime(), without()];
  };
  assert.deepEqual(pass(100, 100, 100), [100, 100]);
  assert.deepEqual(pass(0, 60_000, 60_000), [60_100, 60_100], "a suspend");
  assert.deepEqual(pass(0, -9000, 0), [60_100, 60_100], "the clock is set back");
  assert.deepEqual(pass(0, 9000, 0), [60_110, 69_100], "it is set forward: only the uptime can know");
  assert.deepEqual(pass(0, -5000, 1000), [61_100, 69_100], "it is set back during a suspend");
});

test("pauses double up to the cap, and resends have a budget", () => {
  const pauses = [0, 1, 5, 6, 5000].map((nth) => backoffMs({ baseMs: 100, capMs: 5000 }, nth, 0.5));
  assert.deepEqual(pauses, [50, 100, 1600, 2500, 2500]);
  const budget = new RetryBudget({ share: 0.2, perSecond: 10 }, 0);
  const spend = (at: number) => Array.from({ length: 200 }).filter(() => budget.tryResend(at)).length;
  assert.equal(spend(0), 100);
  for (let sends = 0; sends < 50; sends++) budget.recordSend();
  assert.deepEqual([0, 500, 550, 600, 3_600_000].map(spend), [10, 5, 0, 1, 100]);
  assert.equal(new RetryBudget({ share: 0, perSecond: 0 }, 0).tryResend(1e6), false);
});

test("a call goes to the leader, then to other nodes, then to another region", () => {
  const view = new ClusterView({ scheme: "http", discover: true, nodes: ["http://a:1"], elsewhere: ["http://far:1"] });
  const topology = (...names: string[]) => ({
    partitions: 1,
    leaders: [1],
    nodes: names.map((name, node_id) => ({ node_id, address: `${name}:1` })),
  });
  view.applyTopology(topology("a", "b", "c", "https://d"), view.members()[0] as Member);
  assert.equal(view.pick(0, new Set(view.members()), 0).origin, "http://a:1", "a new node gets no call");
  for (const node of view.beginProbes(0)) view.passProbe(node);
  const [a, b, c] = view.members() as [Member, Member, Member];
  const picked = (tried: Member[], isRegional = false) =>
    [
      ...new Set(
        [0, 0.4, 0.9].map((random) => new URL(view.pick(0, new Set(tried), random, isRegional).origin).hostname),
      ),
    ].join();
  assert.deepEqual([picked([]), picked([b]), picked([b, a]), picked([a, b, c], true)], ["b", "a,c", "far", "b"]);
  view.suspect(b, 0);
  view.suspect(b, 500);
  const probes = (...times: number[]) => times.map((at) => view.beginProbes(at).length);
  assert.deepEqual([probes(999, 1000, 2999, 3000), picked([])], [[0, 1, 0, 1], "a,c"]);
  view.passProbe(b);
  assert.equal(picked([]), "b");
  view.suspect(b, 4000);
  assert.deepEqual(probes(5999, 6000), [0, 1], "the suspicion doubles");
  view.applyTopology(topology("c"), a);
  assert.deepEqual(
    view.members().map(({ origin }) => origin),
    ["http://a:1", "http://c:1", "http://far:1"],
  );
});

test("a memory budget refuses what does not fit, and evicts no young body", () => {
  const [budget, one, other] = [new MemoryBudget(10), { bytes: 0 }, { bytes: 0 }];
  assert.ok(budget.take(one, 8, () => assert.fail("evicted")));
  assert.equal(budget.take(other, 3), false);
  budget.free(one);
  budget.free(one);
  assert.deepEqual([budget.take(other, 10), budget.take(one, 1)], [true, false]);
});

test("fencing tokens compare as two integers", () => {
  const tokens = ["1.9", "1.10", "1.9007199254740992", "1.9007199254740993", "2.0"].map(FencingToken.parse);
  assert.deepEqual(
    tokens.toReversed().sort((one, other) => one.compare(other)),
    tokens,
  );
  assert.equal(JSON.stringify(tokens[3]), '"1.9007199254740993"');
  for (const text of ["", "1", "1.", "-1.2", "1.2.3"]) assert.throws(() => FencingToken.parse(text), SyntaxError);
});

test("misspelt rules are refused", () => {
  for (const rules of [{ stage: "requried" }, { waitMs: Number.NaN }, { headers: ["Server"] }, { headers: ["a b"] }]) {
    assert.throws(() => checkRuleOptions(rules as Json), TypeError);
  }
});

test("the portable SHA-256 equals that of Node.js", (t) => {
  const random = seededRandom((line) => t.diagnostic(line));
  for (let length = 0; length < 300; length++) {
    const [data, cut, hash] = [
      Uint8Array.from({ length }, () => random(256)),
      random(length + 1),
      new PortableSha256(),
    ];
    hash.update(data.subarray(0, cut));
    hash.update(data.subarray(cut));
    assert.deepEqual(Buffer.from(hash.digest()), createHash("sha256").update(data).digest());
  }
});

test("a header value is a valid key that survives quoting, or a KeyError", (t) => {
  const random = seededRandom((line) => t.diagnostic(line));
  const pieces = ['"', "\\", " ", "\t", "a", "7", "hf1.", ".", "\xe4", "\n", ","];
  let valid = 0;
  for (let round = 0; round < 20_000; round++) {
    const value = Array.from({ length: random(7) }, () => pieces[random(pieces.length)]).join("");
    let key: string;
    try {
      key = keyFromHeader(value);
    } catch (error) {
      assert.ok(error instanceof KeyError, value);
      continue;
    }
    assert.match(key, /^[!-~]{1,255}$/);
    assert.equal(keyFromHeader(quoteKey(key)), key);
    valid++;
  }
  assert.ok(valid > 1000);
});

test("a date is read as it is written, and not with another weekday", (t) => {
  const random = seededRandom((line) => t.diagnostic(line));
  for (let round = 0; round < 2000; round++) {
    const unixMs = random(2 ** 32) * 1000;
    const text = new Date(unixMs).toUTCString();
    assert.equal(parseHttpDate(text), unixMs);
    assert.equal(parseHttpDate((text.startsWith("Mon") ? "Tue" : "Mon") + text.slice(3)), undefined);
  }
});

test("the largest journal fits a checkpoint, and a damaged one is read or refused", (t) => {
  const random = seededRandom((line) => t.diagnostic(line));
  const steps = [{ name: "a", result: "x".repeat(7114) }];
  const refused = refusalOf('"'.repeat(128), 422, '"'.repeat(999));
  const largest = formatJournal({ input: 1, steps, refused, undone: 1 });
  assert.ok(largest.includes("xxx") && Buffer.byteLength(largest) <= 8192);
  const small = formatJournal({
    input: 1,
    steps: [{ name: "a", result: 2 }, { name: "b" }],
    refused: refusalOf("b", 409, "no"),
    undone: 1,
  });
  for (let round = 0; round < 5000; round++) {
    const damaged = Buffer.from(small);
    damaged[random(damaged.length)] = '{}[]",:-09an'.charCodeAt(random(12));
    try {
      const journal = parseJournal(damaged);
      assert.ok(journal.steps.every(({ name }) => typeof name === "string") && (journal.undone ?? 0) <= 2);
    } catch (error) {
      assert.ok(error instanceof SyntaxError, `${damaged}: ${error}`);
    }
  }
});

test("a call is plain JSON, whatever the length of its body", (t) => {
  const random = seededRandom((line) => t.diagnostic(line));
  for (let round = 0; round < 100; round++) {
    const body = Uint8Array.from({ length: random(12_000) }, () => random(256));
    const name = ['"body_base64":""', "body_base64", "\\"][random(3)] as string;
    const request = requestMessage({ method: "POST", path: name, body, partial: true });
    const envelope = envelopeMessage({ status: 201, headers: [["a", name]], body });
    for (const part of [{ request }, { envelope }, {}]) {
      const call = { key: name, ...part, seen: 7 };
      assert.equal(toJson(call), JSON.stringify(call));
    }
  }
});
