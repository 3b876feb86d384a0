// The checkout example and the client, in Chromium. A proxy of the test stands for the network.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { request } from "node:http";
import { join } from "node:path";
import { test } from "node:test";
import { chromium, type Page } from "playwright-core";
import { childKey } from "../src/index.js";
import { chromiumOptions } from "./chromium.js";
import { atEnd, eventually, PACKAGE, serve, start, startStore, temporaryFolder } from "./support.js";

const store = await startStore();
const { match } = await start(process.execPath, ["examples/browser/server.mjs", store.address, "0"], /http:\S+(?=\n)/);
const profile = temporaryFolder();
/** The charges that reached the service, and what the network does with their responses. */
const sends: { key: unknown; status: unknown }[] = [];
let network: "works" | "holds" | "drops" = "works";

const address = await serve((req, res) => {
  if (req.url === "/released.js") {
    const script = readFileSync(join(PACKAGE, "test/released-pending-action.js"));
    return void res.writeHead(200, { "content-type": "text/javascript" }).end(script);
  }
  const isCharge = req.url === "/v1/charges";
  const origin = req.url?.startsWith("/v1/") && !isCharge ? `http://${store.address}` : match[0];
  const forwarded = request(origin + req.url, { method: req.method, headers: req.headers }, (response) => {
    if (isCharge) sends.push({ key: req.headers["idempotency-key"], status: response.headers["idempotency-status"] });
    if (!isCharge || network === "works") response.pipe(res.writeHead(response.statusCode ?? 0, response.headers));
    else if (network === "drops") res.destroy();
  });
  req.pipe(forwarded.on("error", () => res.destroy()));
});

async function launch(): Promise<Page> {
  const browser = await chromium.launchPersistentContext(profile, chromiumOptions());
  atEnd(() => browser.close());
  const page = await browser.newPage();
  await page.goto(`http://${address}/`);
  return page;
}

let page = await launch();
const shows = (text: string) => page.locator("output", { hasText: text }).waitFor();
const idle = () => page.locator("button:enabled").waitFor();
const pending = () =>
  page.evaluate("import('holdfast-client/actions').then((it) => it.createActions().pending('checkout'))");

/** Ends all processes of the browser, which get no time to write anything. */
async function killBrowser(): Promise<void> {
  const browser = page.context().browser() ?? assert.fail();
  const { processInfo } = await (await browser.newBrowserCDPSession()).send("SystemInfo.getProcessInfo");
  const { id } = processInfo.find(({ type }) => type === "browser") ?? assert.fail();
  const ended = page.context().waitForEvent("close");
  // Playwright starts the browser as the leader of a process group.
  process.kill(-id, "SIGKILL");
  await ended;
}

/** Takes the sends so far, checks that they are one operation, and returns what the service did with them. */
function operation(): unknown[] {
  const taken = sends.splice(0);
  assert.equal(new Set(taken.map(({ key }) => key)).size, 1);
  return taken.map(({ status }) => status);
}

test("a double click is one action, and the next click another", async () => {
  await idle();
  await page.evaluate("for (const _ of [1, 2]) document.querySelector('button').click()");
  await shows("Paid 100: charge 1");
  await idle();
  assert.deepEqual([operation(), await pending()], [["executed"], undefined]);
  await page.click("button");
  await shows("Paid 100: charge 2");
  assert.deepEqual(operation(), ["executed"]);
});

test("after a lost response, a reload and a killed browser continue the action with its key and body", async () => {
  network = "holds";
  await page.fill("input", "250");
  await page.click("button");
  await eventually(() => sends.length === 1);
  await page.reload();
  await eventually(() => sends.length === 2);
  await killBrowser();
  network = "works";
  page = await launch();
  await shows("Paid 250: charge 3");
  await idle();
  assert.deepEqual([operation(), await pending()], [["executed", "replayed", "replayed"], undefined]);
});

test("an action stays open while the network is down, and a refusal ends one", async () => {
  network = "drops";
  await page.click("button");
  await shows("not confirmed yet");
  network = "works";
  await page.click("button");
  await shows("Paid 250: charge 4");
  assert.deepEqual([...new Set(operation())], ["executed", "replayed"]);
  await page.fill("input", "-1");
  await page.click("button");
  await shows("Not paid: the amount must be positive");
  await idle();
  assert.equal(await pending(), undefined);
});

test("an action that the example of a release has stored is continued", async () => {
  const begin = "import('/released.js').then((it) => it.beginAction('checkout', '{\"amount\":70}'))";
  const { key } = await page.evaluate<{ key: string }>(begin);
  sends.length = 0;
  await page.reload();
  await shows("Paid 70: charge 5");
  await idle();
  assert.deepEqual([sends.splice(0), await pending()], [[{ key, status: "executed" }], undefined]);
});

test("nothing is sent if the action cannot be stored", async () => {
  await page.evaluate("IDBObjectStore.prototype.put = function () { this.transaction.abort(); }; 0");
  await page.click("button");
  await shows("cannot store the payment");
  assert.deepEqual([sends, await pending()], [[], undefined]);
});

test("without Node.js, the response to a broken body is not stored either", async () => {
  const status = await page.evaluate(`(async () => {
    const { Client } = await import("/holdfast-client/index.js");
    const { idempotency } = await import("/holdfast-client/adapters/web.js");
    const client = new Client({ nodes: [location.origin], discover: false });
    const caller = new AbortController();
    const body = new ReadableStream({
      start(stream) {
        stream.enqueue(new Uint8Array(100));
        caller.signal.onabort = () => stream.error(new TypeError("cut"));
      },
    });
    const handler = idempotency(client, { rules: { maxRequestBytes: 10, repeatable: true }, reportTraffic: false })((request) => {
      caller.abort();
      return request.text().catch(() => new Response(null, { status: 400 }));
    });
    const init = { method: "POST", headers: { "idempotency-key": "upload" }, duplex: "half", signal: caller.signal };
    return (await handler(new Request("/", { ...init, body }))).headers.get("idempotency-status");
  })()`);
  assert.equal(status, "released");
});

test("the client runs without Node.js", async () => {
  const results = await page.evaluate(`(async () => {
    const { Client } = await import("/holdfast-client/index.js");
    const client = await new Client({ nodes: [location.origin], discover: false }).connect();
    const job = () => client.run("job", "ä", (execution) => [execution.child("ä"), "ü".repeat(9000).length]);
    return [await job(), await job()];
  })()`);
  const value = [childKey("job", "ä"), 9000];
  assert.deepEqual(results, [
    { status: "executed", value },
    { status: "replayed", value },
  ]);
});
