// What the page Now has to say while something is lost, and a disk that can fill.

import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { cpSync, rmSync, statfsSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { atEnd, needs, temporaryFolder } from "./harness.js";
import type { Node } from "./nodes.js";
import { passes } from "./records.js";
import type { Visitor } from "./visitor.js";

const MIB = 2 ** 20;
const NAMED_WITHIN_MS = 15_000;
/** Findings about failed calls last for a minute. */
const QUIET_WITHIN_MS = 120_000;

/** The flags of nodes for which a small disk is enough. */
export const SMALL_DISK_FLAGS = ["--min-free-disk-bytes", `${16 * MIB}`, "--write-buffer-bytes", `${8 * MIB}`];
export const NEEDS_TMPFS = needs(spawnSync("unshare", ["--mount", "true"]).status === 0, "the right to mount a tmpfs");

/** Waits until there is this finding, with a runbook that opens. Returns the milliseconds that it took. */
export async function untilNamed(visitor: Visitor, summary: RegExp, alert: string, runbook: string): Promise<number> {
  const begun = performance.now();
  await passes(async () => {
    const { findings } = await visitor.page("");
    const found = findings.find((one) => summary.test(one.summary)) ?? assert.fail(JSON.stringify(findings));
    assert.deepEqual([found.alert, found.runbook], [alert, runbook]);
  }, NAMED_WITHIN_MS);
  const ms = Math.round(performance.now() - begun);
  await visitor.page(`runbooks/${runbook}`);
  return ms;
}

/** Waits until there is no finding. Returns the milliseconds that it took. */
export async function untilQuiet(visitor: Visitor): Promise<number> {
  const begun = performance.now();
  await passes(async () => (await visitor.page("")).expect(200, /All is well/), QUIET_WITHIN_MS);
  return Math.round(performance.now() - begun);
}

/** Restarts a node with its data on a tmpfs. Returns what fills that up to 8 MiB, and what frees it again. */
export async function moveToSmallDisk(node: Node): Promise<{ fill(): void; free(): void }> {
  await node.stop();
  const copy = temporaryFolder();
  cpSync(node.data, copy, { recursive: true });
  execFileSync("mount", ["-t", "tmpfs", "-o", "size=256m,mode=700", "tmpfs", node.data]);
  atEnd(() => execFileSync("umount", ["--lazy", node.data]));
  cpSync(copy, node.data, { recursive: true });
  await node.start();
  const ballast = join(node.data, "ballast");
  return {
    fill() {
      const { bavail, bsize } = statfsSync(node.data);
      writeFileSync(ballast, Buffer.alloc(bavail * bsize - 8 * MIB));
    },
    free: () => rmSync(ballast),
  };
}
