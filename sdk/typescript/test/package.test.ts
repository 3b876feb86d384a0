// The file that `npm pack` makes, in empty projects, and the guides as they are written. Only ports are replaced.

import assert from "node:assert/strict";
import { readdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { blocksOf, foldsOf, GUIDES, HEAVY_RECIPES, packedPackage, runConsole, sectionsOf, shell } from "./guides.js";
import { closedAddress, PACKAGE, start, startRedis, startStore, stop, temporaryFolder } from "./support.js";

const store = await startStore();
const redisPort = await startRedis();
await packedPackage();

/** The page on outgoing calls has a section for each language. */
const OUTGOING = "../outgoing.md";
/** These have folds for each language. */
const FOLDED = ["../consumers.md", "../sagas.md"];

for (const name of [...readdirSync(GUIDES), OUTGOING, ...FOLDED]) {
  const isRun = (title: string) => (name === OUTGOING ? title === "TypeScript" : !HEAVY_RECIPES.includes(title));
  const sections = [...sectionsOf(name)].filter(([title]) => isRun(title));
  // The example of a test needs a project, and the guide of the client makes one.
  if (name === "client.md") sections.push(["", sectionsOf("../testing.md").get("TypeScript") ?? assert.fail()]);
  const text = FOLDED.includes(name) ? foldsOf(name) : sections.map(([, section]) => section).join("");
  if (!text.includes("```console") && !name.startsWith("../")) continue;
  test(`the guide ${name} runs as written`, async () => {
    assert.ok(text.includes("```console"), "the page has no commands");
    const [project, port] = [temporaryFolder(), (await closedAddress()).split(":")[1] ?? ""];
    const page = text
      .replaceAll("127.0.0.1:7400", store.address)
      .replace(/\b3000\b/g, port)
      .replace(/\b6379\b/g, `${redisPort}`);
    let server: Awaited<ReturnType<typeof start>> | undefined;
    for (const { kind, code, file } of blocksOf(page)) {
      if (kind === "sh") await shell(code, project);
      else if (kind === "console") await runConsole(code, project);
      else writeFileSync(join(project, file ?? assert.fail("a block of code has no file name")), code);
      if (file === "server.mjs" || file === "worker.mjs")
        server = await start(process.execPath, [file], /listening|working/, project);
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
      for (const entry of ["express", "fastify", "hono", "web", "fetch", "actions", "bullmq", "receipts", "testing"]) {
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
