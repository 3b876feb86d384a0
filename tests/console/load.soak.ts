// What 50 open pages cost a node with a million keys and 10,000 unknown outcomes. It needs the optimised program and a
// quiet machine. HOLDFAST_SOAK_SCALE=0.01 tries it out with fewer keys and for seconds, and checks no limit.

import assert from "node:assert/strict";
import { setMaxListeners } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { availableParallelism, loadavg } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { eventually, type Json, soakFolder, temporaryFolder } from "./support/harness.js";
import { freeAddress, holdfast, Node } from "./support/nodes.js";
import { applyPolicies, CHARGES, leaveUnknown, names, passes, TENANT } from "./support/records.js";
import { PAGES, Visitor } from "./support/visitor.js";

const SCALE = Number(process.env.HOLDFAST_SOAK_SCALE ?? 1);
const [KEYS, UNKNOWN_OUTCOMES, POLLERS] = [1_000_000 * SCALE, 10_000 * SCALE, 50];
/** As the script asks. */
const POLL_MS = 5_000;
/** Rounds with pollers, and as many without. Each has a whole number of polls. */
const [ROUNDS, ROUND_MS] = SCALE < 1 ? [1, POLL_MS] : [6, 2 * POLL_MS];
/** Cycles of Reserve and Complete a second. */
const RATE = SCALE < 1 ? 100 : 2_000;
const PATHS = [
  ...PAGES.filter((path) => !["keys", "governance"].includes(path)),
  `keys?tenant=${TENANT}&key=lost-00000`,
  `endpoints?tenant=${TENANT}&endpoint=${CHARGES}`,
];

async function bench(node: Node, ...flags: string[]): Promise<Json> {
  const { code, stdout, stderr } = await holdfast(
    "bench",
    "--address",
    node.url,
    "--output",
    "json",
    "--session",
    ...flags,
  );
  assert.equal(code, 0, stderr);
  return JSON.parse(stdout);
}

function residentMib(node: Node): number {
  return Number(/VmRSS:\s*(\d+)/.exec(readFileSync(`/proc/${node.child?.pid}/status`, "utf8"))?.[1]) / 1_024;
}

/** The share of one core that a node uses during `work`. */
async function cpuShare(node: Node, work: () => Promise<unknown>): Promise<number> {
  const usedMs = () => {
    const [user, system] =
      readFileSync(`/proc/${node.child?.pid}/stat`, "utf8").split(") ")[1]?.split(" ").slice(11) ?? [];
    return 10 * (Number(user) + Number(system));
  };
  const [before, begun] = [usedMs(), performance.now()];
  await work();
  return (usedMs() - before) / (performance.now() - begun);
}

/** Runs `work` while pages, spread over all paths and over the period, ask for their changing parts. */
async function whilePolled<T>(node: Node, work: () => Promise<T>): Promise<T> {
  const ended = new AbortController();
  setMaxListeners(POLLERS, ended.signal);
  const pause = (ms: number) => sleep(ms, true, { signal: ended.signal }).catch(() => false);
  const poll = async (at: number) => {
    const [visitor, path] = [new Visitor(node.url), PATHS[at % PATHS.length] ?? ""];
    let tag: string | undefined;
    for (
      let due = performance.now() + (at * POLL_MS) / POLLERS;
      await pause(Math.max(0, due - performance.now()));
      due += POLL_MS
    ) {
      const { status, headers } = await visitor.get(path, {}, { "holdfast-live": "1", "if-none-match": tag });
      assert.ok([200, 304].includes(status), `${path} has status ${status}`);
      tag = headers.etag;
    }
  };
  const pollers = Array.from({ length: POLLERS }, (_, at) => poll(at));
  return (await Promise.all([work().finally(() => ended.abort()), ...pollers]))[0];
}

function median(values: number[]): number {
  const sorted = values.toSorted((a, b) => a - b);
  return ((sorted[(sorted.length - 1) >> 1] ?? 0) + (sorted[sorted.length >> 1] ?? 0)) / 2;
}

/** What a node without calls uses for as long as all rounds with pollers take. */
async function watchNode(node: Node) {
  let peak_mib = 0;
  const cpu_share = await cpuShare(node, async () => {
    for (let ms = 0; ms < ROUNDS * ROUND_MS; ms += 250)
      peak_mib = Math.max(peak_mib, await sleep(250).then(() => residentMib(node)));
  });
  return { peak_mib, cpu_share };
}

/**
 * Memory is measured without calls, and once the store has settled: its writes would hide what the pages need. Peaks are
 * compared, because that of an idle node swings by 10 MiB within seconds.
 */
async function measureMemory(node: Node) {
  let idle = await watchNode(node);
  await eventually(async () => {
    const before = idle;
    idle = await watchNode(node);
    return idle.peak_mib - before.peak_mib < 4 && idle.cpu_share < 0.25;
  }, 300_000);
  const polled = await whilePolled(node, () => watchNode(node));
  return { without: idle, with: polled, growth_mib: polled.peak_mib - idle.peak_mib };
}

/** The slowest of 20 requests for each whole page, in milliseconds. */
async function measurePages(node: Node): Promise<Record<string, number>> {
  const [visitor, slowest] = [new Visitor(node.url), {} as Record<string, number>];
  for (const path of Array<string[]>(20)
    .fill([...PATHS, "runbooks/unknown-outcomes"])
    .flat()) {
    const begun = performance.now();
    const reply = await visitor.get(path);
    slowest[`/${path}`] = Math.max(slowest[`/${path}`] ?? 0, performance.now() - begun);
    reply.expect(200);
  }
  return slowest;
}

/** Rounds alternate in the order without, with, with, without, so that a drift of the machine affects both alike. */
async function measureReserve(node: Node) {
  const flags = ["--rate", `${RATE}`, "--concurrency", "512", "--warmup", "1s", "--duration", `${ROUND_MS}ms`];
  const p99_us = { without: [] as number[], with: [] as number[] };
  const round = async () => (await bench(node, ...flags)).operations.reserve.p99_us;
  for (let at = 0; at < 2 * ROUNDS; at++) {
    if ([1, 2].includes(at % 4)) p99_us.with.push(await whilePolled(node, round));
    else p99_us.without.push(await round());
  }
  return { rate: RATE, p99_us, ratio_of_medians: median(p99_us.with) / median(p99_us.without) };
}

test("50 open pages move Reserve's p99 by at most 10 % and memory by at most 16 MiB; a page takes under 100 ms", async (t) => {
  const args = ["server", "--region", "eu", "--tenants", "any", "--console", "act"];
  const node = await new Node(1, "eu", await freeAddress(), await freeAddress(), temporaryFolder(), args).start();
  await applyPolicies(node);
  await bench(node, "--cycles", `${KEYS}`, "--concurrency", "512", "--warmup", "0s", "--replay-share", "0");
  await leaveUnknown(node, names("lost", UNKNOWN_OUTCOMES));
  const total = `Unknown outcomes ${UNKNOWN_OUTCOMES.toLocaleString("en-US")} `;
  await passes(async () => (await new Visitor(node.url).page("todo")).expect(200, new RegExp(total)), 60_000);

  const [memory, pages_ms, reserve] = [await measureMemory(node), await measurePages(node), await measureReserve(node)];
  const machine = { cores: availableParallelism(), load: loadavg() };
  const figures = {
    keys: KEYS,
    unknown_outcomes: UNKNOWN_OUTCOMES,
    pollers: POLLERS,
    machine,
    memory,
    pages_ms,
    reserve,
  };
  const rounded = (_: string, value: unknown) => (typeof value === "number" ? Number(value.toFixed(3)) : value);
  writeFileSync(join(soakFolder("console"), "load.json"), JSON.stringify(figures, rounded, 2));
  t.diagnostic(JSON.stringify(figures, rounded));
  if (SCALE < 1) return;
  assert.ok(memory.growth_mib <= 16, "memory grew by over 16 MiB");
  assert.ok(Math.max(...Object.values(pages_ms)) < 100, "a page took 100 ms or more");
  assert.ok(reserve.ratio_of_medians <= 1.1, "the p99 of Reserve grew by over 10 %");
});
