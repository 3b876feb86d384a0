// How tests launch the Chromium of the system, and bundle programs for it.

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { delimiter, join } from "node:path";
import { build } from "esbuild";
import { PACKAGE } from "./support.js";

export function chromiumOptions() {
  const candidates = (process.env.PATH ?? "").split(delimiter).map((folder) => join(folder, "chromium"));
  const executablePath = candidates.find(existsSync) ?? assert.fail("chromium is not on the PATH");
  const args = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update"];
  return { executablePath, args };
}

/** Bundles a module for a browser. It fails if that imports a module of Node.js. */
export async function bundle(contents: string): Promise<string> {
  const stdin = { contents, resolveDir: PACKAGE };
  const { outputFiles } = await build({ stdin, bundle: true, platform: "browser", write: false });
  return outputFiles[0]?.text ?? assert.fail();
}
