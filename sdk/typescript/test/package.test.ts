// The file that `npm pack` makes, in empty projects, and the guides as they are written. Only ports are replaced.

import assert from "node:assert/strict";
import { readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { atEnd, closedAddress, PACKAGE, REPOSITORY, run, start, startStore, stop, temporaryFolder } from "./support.js";

const GUIDES = join(REPOSITORY, "docs/guides/typescript");
const store = await startStore();
const env: NodeJS.ProcessEnv = {
  ...process.env,
  npm_config_prefer_offline: "true",
  npm_config_audit: "false",
  NODE_TEST_CONTEXT: undefined,
};
const shell = async (command: string, cwd: string) => (await run("sh", ["-ec", command], { cwd, env })).stdout;
const blocksOf = (page: string) =>
  [...page.matchAll(/^```(\w+)\n(.*?)^```$/gms)].map(([, kind, code = ""]) => ({ kind, code }));
const read = (name: string) => readFileSync(join(GUIDES, name), "utf8");

const packed = await shell(`${blocksOf(read("README.md"))[0]?.code}printf %s "$HOLDFAST_PACKAGE"`, REPOSITORY);
env.HOLDFAST_PACKAGE = packed;
atEnd(() => rmSync(packed));

/** Runs the commands of a console block. Every line that it shows has to be in the output; `…` stands for any text. */
async function runConsole(code: string, cwd: string): Promise<void> {
  for (const step of code.split(/^\$ /m).slice(1)) {
    const [command = "", ...lines] = step.trimEnd().split("\n");
    const output = await shell(command, cwd);
    for (const line of lines)
      assert.match(output, new RegExp(`^${line.replace(/[^\w\s…]/g, "\\$&").replace("…", ".*")}\r?$`, "m"));
  }
}

for (const name of readdirSync(GUIDES).filter((name) => read(name).includes("```console"))) {
  test(`the guide ${name} runs as written`, async () => {
    const [project, port] = [temporaryFolder(), (await closedAddress()).split(":")[1] ?? ""];
    const page = read(name)
      .replaceAll("127.0.0.1:7400", store.address)
      .replace(/\b3000\b/g, port);
    let server: Awaited<ReturnType<typeof start>> | undefined;
    for (const { kind, code } of blocksOf(page)) {
      const file = /^\/\/ (\S+)\n/.exec(code)?.[1];
      if (kind === "sh") await shell(code, project);
      else if (kind === "console") await runConsole(code, project);
      else writeFileSync(join(project, file ?? assert.fail("a block of code has no file name")), code);
      if (file === "server.mjs") server = await start(process.execPath, [file], /listening/, project);
    }
    if (server) assert.equal(await stop(server.child), 0, "it ends by itself after SIGTERM");
  });
}

test("the package has no dependency, and both builds load and work together", async () => {
  const project = temporaryFolder();
  await shell('npm init -y && npm install "$HOLDFAST_PACKAGE"', project);
  assert.deepEqual(
    readdirSync(join(project, "node_modules")).filter((name) => !name.startsWith(".")),
    ["holdfast-client"],
  );
  const program = `
    const cjs = require("holdfast-client");
    import("holdfast-client").then(async (esm) => {
      for (const entry of ["express", "fastify", "hono", "web", "fetch"]) {
        const names = (module) => Object.keys(module).sort().join();
        const name = "holdfast-client/" + entry;
        require("node:assert").equal(names(require(name)), names(await import(name)));
      }
      const saga = new esm.Saga("mixed", () => { throw new cjs.Refused(cjs.currentExecution().key); });
      const { response } = await new esm.Client({ nodes: ["${store.address}"] }).runSaga("mixed", saga, null);
      console.log(cjs.Client !== esm.Client, JSON.parse(Buffer.from(response.body)).detail);
    });`;
  writeFileSync(join(project, "both.cjs"), program);
  assert.equal(await shell("node both.cjs", project), "true mixed\n");

  // Without the types of Node.js or of any framework, and with the package's declarations checked.
  const typed = `
    import { Client, createFetch, Saga } from "holdfast-client";
    import { idempotency } from "holdfast-client/web";
    const client = new Client({ nodes: [] });
    const saga = new Saga("order", async (saga, input: { cents: number }) => {
      const id: string = await saga.step("charge", ({ key }) => key, (_, result) => result.length);
      return createFetch()(id, { step: input.cents.toFixed() });
    });
    export const value: Promise<number> = client.run("k", null, () => 1).then((ran) => ran.value);
    export const recovered = client.recover("shop", [saga], "worker");
    export const handler = idempotency(client)((request, extra: number) => new Response(request.url + extra));
    // @ts-expect-error
    client.runSaga("k", saga, { cents: "1" });
    // @ts-expect-error
    client.reserve({ tenant: "shop", key: "neither a request nor a digest" });`;
  for (const file of ["typed.mts", "typed.cts"]) writeFileSync(join(project, file), typed);
  const tsc = `"${PACKAGE}/node_modules/.bin/tsc" --strict --noEmit --module nodenext --lib es2022,dom typed.mts typed.cts`;
  await shell(tsc, project).catch((error) => assert.fail(error.stdout));
});
