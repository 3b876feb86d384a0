// A store for the tests of an application. It needs Node.js, and nothing of a test runner.

import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import type { Socket } from "node:net";
import { Client } from "./client/client.js";
import { after, within } from "./platform/timers.js";

const START_LIMIT_MS = 60_000;
const STOP_LIMIT_MS = 10_000;
/** The end of the program's output that is kept for an error. */
const MAX_OUTPUT_LENGTH = 16_384;

/** Options of {@link startStore}. */
export interface TestStoreOptions {
  /** The program. Default: the variable `HOLDFAST_BIN`, or else `holdfast` on the `PATH`. */
  binary?: string | undefined;
  /** Further arguments of `holdfast dev`, such as `["--severity", "critical"]`. */
  args?: readonly string[] | undefined;
}

/** A running `holdfast dev`. */
export interface TestStore {
  /** `HOST:PORT`. */
  address: string;
  client: Client;
  /** Closes the client, and ends a store that was started for it, which removes its data. */
  stop(): Promise<void>;
}

/**
 * Starts an empty store on a free port. It keeps no process alive, and ends when this one exits. Rejects with the output
 * of the program if that does not start.
 *
 * If `HOLDFAST_TEST_ADDRESS` has the address of a running store, a call without options uses that one. Its client then has
 * a new `defaultTenant`, and so sees no key of another call.
 *
 * @example const store = await startStore(); after(store.stop);
 */
export async function startStore(options: TestStoreOptions = {}): Promise<TestStore> {
  const { binary = process.env.HOLDFAST_BIN || "holdfast", args = [] } = options;
  const running = process.env.HOLDFAST_TEST_ADDRESS;
  if (running && !options.binary && args.length === 0) {
    const client = new Client({ nodes: [running], defaultTenant: `test-${randomUUID()}` });
    return { address: running, client, stop: () => client.close() };
  }
  const child = spawn(binary, ["dev", "--listen", "127.0.0.1:0", "--health-listen", "127.0.0.1:0", ...args], {
    stdio: ["ignore", "pipe", "pipe"],
  });
  const [ready, closed] = [Promise.withResolvers<string | undefined>(), Promise.withResolvers<void>()];
  let output = "";
  const collect = (text: string) => {
    output = (output + text).slice(-MAX_OUTPUT_LENGTH);
    const address = /serves .* on (127\.0\.0\.1:\d+)\n/.exec(output)?.[1];
    if (address) ready.resolve(address);
  };
  // A second signal would end the store before it has removed its data.
  const terminate = () => child.killed || child.kill();
  const end = () => {
    terminate();
    return closed.promise.finally(after(STOP_LIMIT_MS, () => child.kill("SIGKILL")));
  };
  process.on("exit", terminate);
  child.on("error", ({ message }) => collect(`${message}: put holdfast on the PATH, or its path in HOLDFAST_BIN`));
  child.on("close", () => {
    process.off("exit", terminate);
    ready.resolve(undefined);
    closed.resolve();
  });
  child.unref();
  for (const pipe of [child.stdout, child.stderr]) (pipe as Socket).setEncoding("utf8").on("data", collect).unref();
  const address = await within(START_LIMIT_MS, ready.promise);
  if (!address) {
    await end();
    throw new Error(`holdfast dev did not start: ${output || "it printed nothing"}`);
  }
  const client = new Client({ nodes: [address] });
  return { address, client, stop: () => client.close().finally(end) };
}
