// What tests share: processes, stores, scripted nodes, and waiting. Everything listens on a free port of loopback.

import assert from "node:assert/strict";
import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer, type IncomingMessage, type RequestListener, type Server, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { after } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { HoldfastError } from "../src/index.js";

/** The tests run from dist/dev/test. */
export const PACKAGE = fileURLToPath(new URL("../../..", import.meta.url));
export const REPOSITORY = join(PACKAGE, "../..");
const WAIT_LIMIT_MS = 60_000;

// biome-ignore lint/suspicious/noExplicitAny: the shape of vectors and messages is what the tests check
export type Json = any;

export const run = promisify(execFile);
export const textOf = (bytes: Uint8Array | undefined) => Buffer.from(bytes ?? []).toString();

const cleanups: (() => unknown)[] = [];
async function cleanUp(): Promise<void> {
  for (const cleanup of cleanups.splice(0).reverse()) await cleanup();
}
after(cleanUp);
// The runner ends a file that takes too long with this signal.
process.once("SIGTERM", () => cleanUp().finally(() => process.exit(1)));

/** Runs `cleanup` after the last test of the file. */
export function atEnd(cleanup: () => unknown): void {
  cleanups.push(cleanup);
}

export function readJson(path: string): Json {
  return JSON.parse(readFileSync(join(REPOSITORY, path), "utf8"));
}

export function temporaryFolder(parent = tmpdir()): string {
  mkdirSync(parent, { recursive: true });
  const folder = mkdtempSync(join(parent, "holdfast-ts-"));
  atEnd(() => rmSync(folder, { recursive: true, force: true }));
  return folder;
}

/** Returns the first result of `look` that is truthy. */
export async function eventually<T>(look: () => T | Promise<T>): Promise<NonNullable<T>> {
  for (const until = performance.now() + WAIT_LIMIT_MS; performance.now() < until; await sleep(20)) {
    const found = await look();
    if (found) return found;
  }
  return assert.fail(`this did not become true: ${look}`);
}

export async function failureOf(call: Promise<unknown>): Promise<HoldfastError> {
  const error = await call.then(
    () => assert.fail("the call succeeded"),
    (error: unknown) => error,
  );
  assert.ok(error instanceof HoldfastError, `${error}`);
  return error;
}

/** Starts a process, and waits until its output matches `ready`. */
export async function start(command: string, args: string[], ready: RegExp, cwd = PACKAGE) {
  const child = spawn(command, args, { cwd, stdio: ["ignore", "pipe", "pipe"] });
  atEnd(() => stop(child));
  let output = "";
  const collect = (chunk: unknown) => {
    output += chunk;
  };
  child.on("error", collect);
  for (const stream of [child.stdout, child.stderr]) stream.on("data", collect);
  const match = await eventually(() => {
    assert.equal(child.exitCode, null, `${command} has ended: ${output}`);
    return ready.exec(output);
  });
  return { child, match };
}

export async function stop(child: ChildProcess, signal: NodeJS.Signals = "SIGTERM"): Promise<number | null> {
  if (child.exitCode === null && child.signalCode === null && child.kill(signal)) await once(child, "exit");
  return child.exitCode;
}

export function storeBinary(): string {
  return process.env.HOLDFAST_BIN ?? assert.fail("HOLDFAST_BIN is not set: name the store's binary");
}

/** Starts `holdfast dev`, and returns its address and its data directory. */
export async function startStore(...flags: string[]): Promise<{ address: string; data: string }> {
  const data = temporaryFolder();
  const args = ["dev", "--listen", "127.0.0.1:0", "--health-listen", "127.0.0.1:0", "--data-dir", data, ...flags];
  const { match } = await start(storeBinary(), args, /serves .* on (127\.0\.0\.1:\d+)\n/);
  return { address: match[1] as string, data };
}

/** Applies a file of policies with this text. */
export async function applyPolicy(address: string, toml: string): Promise<void> {
  const file = join(temporaryFolder(), "policies.toml");
  writeFileSync(file, toml);
  const apply = ["policy", "apply", file, "--actor", "test", "--reason", "test", "--shorten"];
  await run(storeBinary(), ["ctl", "--address", `http://${address}`, ...apply]);
}

/** Starts a Redis that stores nothing, and returns its port. */
export async function startRedis(): Promise<number> {
  const [host = "", port = ""] = (await closedAddress()).split(":");
  await start("redis-server", ["--bind", host, "--port", port, "--save", ""], /Ready to accept/, temporaryFolder());
  return Number(port);
}

/** Returns the address, as `HOST:PORT`. */
export async function serve(server: Server | RequestListener): Promise<string> {
  const listening = typeof server === "function" ? createServer(server) : server;
  await once(listening.listen(0, "127.0.0.1"), "listening");
  atEnd(() => listening.close().closeAllConnections());
  return `127.0.0.1:${(listening.address() as AddressInfo).port}`;
}

/** An address of this test on which nothing listens any more. */
export async function closedAddress(): Promise<string> {
  const server = createServer();
  const address = await serve(server);
  await once(server.close(), "close");
  return address;
}

export interface Received {
  path: string;
  body: Json;
  req: IncomingMessage;
  res: ServerResponse;
}

/** A node without sessions, whose answers a test writes. `answer` returns the JSON of a 200, or nothing if it has used `res`. */
export async function scriptedNode(answer: (call: Received, nth: number) => unknown, topology?: () => object) {
  const calls: Received[] = [];
  const upgrades: IncomingMessage[] = [];
  const address = await serve(async (req, res) => {
    if (req.url === "/v1/session") {
      upgrades.push(req);
      return void res.writeHead(404).end();
    }
    const call = { path: req.url ?? "", body: JSON.parse((await text(req)) || "null"), req, res };
    const isTopology = call.path === "/v1/topology";
    const message = isTopology
      ? (topology?.() ?? { partitions: 1, nodes: [], leaders: [null] })
      : await answer(call, calls.push(call) - 1);
    if (message && !res.headersSent && !req.socket.destroyed) res.end(JSON.stringify(message));
  });
  return { address, calls, upgrades };
}

export function problem(res: ServerResponse, code: string, members: object = {}): void {
  res.writeHead(503).end(JSON.stringify({ code, detail: "scripted", definite: true, retryable: true, ...members }));
}

export const GRANTED = {
  outcome: "granted",
  token: "t",
  fencing_token: "18446744073709551615.9007199254740993",
  start_within_ms: 30_000,
  finish_within_ms: 30_000,
  lease_ms: 30_000,
  attempt: 1,
  possible_duplicate: false,
  repeated: false,
};

/** Numbers from 0 to `below`, by xorshift. `SEED` repeats a run, and the seed is printed. */
export function seededRandom(log: (message: string) => void): (below: number) => number {
  let state = Number(process.env.SEED ?? Date.now() % 2 ** 31) || 1;
  log(`SEED=${state}`);
  return (below) => {
    state ^= state << 13;
    state ^= state >>> 17;
    state ^= state << 5;
    return (state >>> 0) % below;
  };
}
