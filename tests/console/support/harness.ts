// What every test file needs: cleaning up, waiting for events, temporary folders, and programs on the PATH.

import assert from "node:assert/strict";
import { existsSync, mkdirSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { delimiter, join } from "node:path";
import { after } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

/** This file runs from tests/console/dist/RUN/support. */
export const REPOSITORY = fileURLToPath(new URL("../../../../..", import.meta.url));
export const WAIT_LIMIT_MS = 90_000;

// biome-ignore lint/suspicious/noExplicitAny: the shape of responses is what the tests check
export type Json = any;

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

/** Returns the first truthy result of `look`. An exception of `look` counts as "not yet". */
export async function eventually<T>(look: () => T | Promise<T>, limitMs = WAIT_LIMIT_MS): Promise<NonNullable<T>> {
  let last: unknown;
  for (const until = performance.now() + limitMs; performance.now() < until; await sleep(200)) {
    try {
      const found = await look();
      if (found) return found;
      last = found;
    } catch (error) {
      last = error instanceof Error && error.cause ? `${error} (${error.cause})` : error;
    }
  }
  return assert.fail(`this did not become true in ${limitMs} ms: ${look}\nlast result: ${last}`);
}

export function temporaryFolder(): string {
  const folder = mkdtempSync(join(tmpdir(), "holdfast-console-"));
  atEnd(() => rmSync(folder, { recursive: true, force: true }));
  return folder;
}

/** Returns a folder for the figures and pictures of a soak. */
export function soakFolder(name: string): string {
  const folder = join(process.env.HOLDFAST_SOAK_OUT ?? assert.fail("HOLDFAST_SOAK_OUT is not set"), name);
  mkdirSync(folder, { recursive: true });
  return folder;
}

export function findProgram(name: string): string | undefined {
  return (process.env.PATH ?? "")
    .split(delimiter)
    .map((folder) => join(folder, name))
    .find(existsSync);
}

/** Returns the option that skips a test unless `isPresent`. In CI nothing is skipped, so the test fails. */
export function needs(isPresent: unknown, what: string): { skip: string | false } {
  return { skip: !isPresent && process.env.CI !== "true" && `needs ${what}` };
}
