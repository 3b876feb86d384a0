// Nodes and clusters of the real program, on free ports of loopback, and calls to them.

import assert from "node:assert/strict";
import { type ChildProcess, execFile, spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { existsSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { join } from "node:path";
import { atEnd, eventually, type Json, temporaryFolder, WAIT_LIMIT_MS } from "./harness.js";

export function storeBinary(): string {
  return process.env.HOLDFAST_BIN ?? assert.fail("HOLDFAST_BIN is not set: name the store's binary");
}

/** Runs the program to its end. An exit code other than 0 is a result, not an error. */
export function holdfast(...args: string[]): Promise<{ code: number; stdout: string; stderr: string }> {
  return new Promise((resolve) => {
    execFile(storeBinary(), args, { maxBuffer: 2 ** 28 }, (error, stdout, stderr) =>
      resolve({ code: error ? Number(error.code ?? -1) : 0, stdout, stderr }),
    );
  });
}

/** Browsers and `fetch` refuse to connect to it: it is a "bad port" of the Fetch standard. */
const BLOCKED_PORT = 10_080;
const takenPorts = new Set([BLOCKED_PORT]);

/** Returns `HOST:PORT` below the ephemeral ports, so that no connection takes it while a node is stopped. */
export async function freeAddress(): Promise<string> {
  for (;;) {
    const port = randomInt(10_000, 12_000);
    if (takenPorts.has(port)) continue;
    takenPorts.add(port);
    const probe = createServer().listen(port, "127.0.0.1");
    if (!(await once(probe, "listening").catch(() => false))) continue;
    await once(probe.close(), "close");
    return `127.0.0.1:${port}`;
  }
}

export class Node {
  /** Everything that the process has written. */
  log = "";
  child: ChildProcess | undefined;
  /** Further variables for the next start. */
  env: Record<string, string> = {};
  readonly url: string;

  constructor(
    readonly id: number,
    readonly region: string,
    /** `HOST:PORT` of the API, and of the health port. */
    readonly address: string,
    readonly health: string,
    readonly data: string,
    readonly args: string[],
  ) {
    this.url = `http://${address}`;
    atEnd(() => this.stop());
  }

  /** Starts the process, or starts it again, and waits until it is ready. */
  async start(...flags: string[]): Promise<this> {
    const places = ["--listen", this.address, "--health-listen", this.health, "--data-dir", this.data];
    const isFounder = this.args[0] === "server" && !this.args.includes("--join");
    if (isFounder && !existsSync(join(this.data, "identity"))) await holdfast("init", "--data-dir", this.data);
    const child = spawn(storeBinary(), [...this.args, ...places, ...flags], { env: { ...process.env, ...this.env } });
    this.child = child;
    for (const stream of [child.stdout, child.stderr]) {
      stream.on("data", (chunk) => {
        this.log += chunk;
      });
    }
    await eventually(async () => child.exitCode !== null || (await fetch(`http://${this.health}/readyz`)).ok);
    assert.equal(child.exitCode, null, `node ${this.id} has ended: ${this.log}`);
    return this;
  }

  async stop(signal: NodeJS.Signals = "SIGKILL"): Promise<void> {
    const child = this.child;
    if (child?.exitCode === null && child.signalCode === null && child.kill(signal)) await once(child, "exit");
  }

  /** Sends SIGSTOP, and waits until every thread has stopped: the others run on until one of them takes the signal. */
  async pause(): Promise<void> {
    this.child?.kill("SIGSTOP");
    const tasks = `/proc/${this.child?.pid}/task`;
    await eventually(() => readdirSync(tasks).every((id) => /\) T /.test(readFileSync(`${tasks}/${id}/stat`, "utf8"))));
  }

  /** Calls `/v1/NAME`, with POST if there is a body, and returns the JSON of the response whatever its status. */
  async call(name: string, body?: Json, headers: Record<string, string> = {}): Promise<Json> {
    const response = await fetch(`${this.url}/v1/${name}`, {
      method: body ? "POST" : "GET",
      headers: { "content-type": "application/json", ...headers },
      body: body ? JSON.stringify(body) : null,
      signal: AbortSignal.timeout(WAIT_LIMIT_MS),
    });
    return response.json();
  }

  /** Runs `holdfast ctl` and returns its JSON. Exit code 1 with output is a check that found a problem. */
  async ctl(...args: string[]): Promise<Json> {
    const address = this.args.includes("--auth") ? `unix:${join(this.data, "admin.sock")}` : this.url;
    const { code, stdout, stderr } = await holdfast("ctl", "--address", address, "--output", "json", ...args);
    assert.ok(code === 0 || (code === 1 && stdout), `ctl ${args.join(" ")} exited with ${code}: ${stderr}`);
    return JSON.parse(stdout);
  }

  async metrics(): Promise<string> {
    return (await fetch(`http://${this.health}/metrics`)).text();
  }
}

/** Starts `holdfast dev`. */
export async function startNode(...flags: string[]): Promise<Node> {
  return new Node(1, "local", await freeAddress(), await freeAddress(), temporaryFolder(), ["dev", ...flags]).start();
}

export interface ClusterShape {
  regions?: string[];
  nodesPerRegion?: number;
  partitions?: number;
  tenants?: "any" | "registered";
  /** Flags of `holdfast server`. */
  flags?: string[];
}

/** Starts a cluster, by default open to any tenant. The nodes are numbered from 1, region by region. */
export async function startCluster(shape: ClusterShape = {}): Promise<[Node, ...Node[]]> {
  const { regions = ["eu", "us", "ap"], nodesPerRegion = 1, partitions = 2, flags = ["--console", "act"] } = shape;
  const file = join(temporaryFolder(), "region.toml");
  let text = `cluster_id = "shop"\npartitions = ${partitions}\ntenants = "${shape.tenants ?? "any"}"\n`;
  const nodes: Node[] = [];
  for (const region of regions.flatMap((name) => Array<string>(nodesPerRegion).fill(name))) {
    const id = nodes.length + 1;
    const args = ["server", "--region-file", file, "--node-id", `${id}`, "--linger-ms", "0", ...flags];
    const node = new Node(id, region, await freeAddress(), await freeAddress(), temporaryFolder(), args);
    text += `[[node]]\nid = ${id}\nregion = "${region}"\napi = "${node.address}"\npeer = "${await freeAddress()}"\n`;
    nodes.push(node);
  }
  writeFileSync(file, text);
  await Promise.all(nodes.map((node) => node.start()));
  for (const node of nodes) {
    await eventually(async () => (await holdfast("ctl", "--address", node.url, "status")).code === 0);
  }
  return nodes as [Node, ...Node[]];
}
