// Reads the guides, and runs their commands.

import assert from "node:assert/strict";
import { readFileSync, rmSync } from "node:fs";
import { join } from "node:path";
import { atEnd, REPOSITORY, run } from "./support.js";

export const GUIDES = join(REPOSITORY, "docs/guides/typescript");
/** The titles of the sections that `check frameworks` runs, and `check test` does not. */
export const HEAVY_RECIPES = ["NestJS", "Next.js", "Google Cloud functions"];

const env: NodeJS.ProcessEnv = {
  ...process.env,
  npm_config_prefer_offline: "true",
  npm_config_audit: "false",
  NODE_TEST_CONTEXT: undefined,
};

export async function shell(command: string, cwd: string): Promise<string> {
  return (await run("sh", ["-ec", command], { cwd, env })).stdout;
}

/** The sections of a guide, by their titles. */
export function sectionsOf(name: string): Map<string, string> {
  const sections = readFileSync(join(GUIDES, name), "utf8").split(/^(?=## )/m);
  return new Map(sections.map((section) => [/^#+ (.*)/.exec(section)?.[1] ?? "", section]));
}

/** The folds for TypeScript of a page for all languages. */
export function foldsOf(name: string): string {
  const folds = readFileSync(join(GUIDES, name), "utf8").match(/<summary>TypeScript.*?<\/details>/gs);
  return folds?.join("\n") ?? "";
}

/** The blocks of code of a text. A first line with a comment of one word names its file. */
export function blocksOf(text: string) {
  const blocks = [...text.matchAll(/^```(\w+)\n(.*?)^```$/gms)];
  return blocks.map(([, kind, code = ""]) => ({ kind, code, file: /^\/\/ (\S+)\n/.exec(code)?.[1] }));
}

/** Packs the package as the first guide says. Later commands have its path in `HOLDFAST_PACKAGE`. */
export async function packedPackage(): Promise<void> {
  const [block] = blocksOf(sectionsOf("README.md").get("Before you begin") ?? "");
  const packed = await shell(`${block?.code}printf %s "$HOLDFAST_PACKAGE"`, REPOSITORY);
  env.HOLDFAST_PACKAGE = packed;
  atEnd(() => rmSync(packed));
}

/** Runs the commands of a console block. Every line that it shows has to be in the output; `…` stands for any text. */
export async function runConsole(code: string, cwd: string): Promise<void> {
  for (const step of code.split(/^\$ /m).slice(1)) {
    const [command = "", ...lines] = step.trimEnd().split("\n");
    const output = await shell(command, cwd);
    for (const line of lines)
      assert.match(output, new RegExp(`^${line.replace(/[^\w\s…]/g, "\\$&").replace("…", ".*")}\r?$`, "m"));
  }
}
