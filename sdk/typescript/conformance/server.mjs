// A server under test of sdk/conformance: `node server.mjs TARGET CONFIG`. Its README describes the routes.

import { once } from "node:events";
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "holdfast-client";
import { Script } from "./script.mjs";

const [target, configFile] = process.argv.slice(2);
const frameworks = {
  express4: "./express.mjs",
  express5: "./express.mjs",
  fastify: "./fastify.mjs",
  hono: "./hono.mjs",
};
if (!frameworks[target] || !configFile) {
  console.error(`usage: server.mjs ${Object.keys(frameworks).join("|")} CONFIG`);
  process.exit(2);
}
const config = JSON.parse(readFileSync(configFile, "utf8"));
const credentials = config.ca_file && { tls: { caFile: config.ca_file }, tokenFile: config.token_file };
const client = new Client({
  nodes: config.nodes,
  elsewhere: config.elsewhere,
  retryBudget: config.retry_budget === false ? { share: 0, perSecond: 0 } : undefined,
  fetch: config.fetch ? fetch : undefined,
  ...credentials,
});
const script = new Script(client, config);
const { listen } = await import(frameworks[target]);
const { server, middlewares } = await listen({ target, client, config, script });

process.once("SIGTERM", async () => {
  const closed = once(server.close(), "close");
  setInterval(() => server.closeIdleConnections(), 20);
  const left = await Promise.all(middlewares.map((middleware) => middleware.settle()));
  // The last responses are recorded, and may still be on their way.
  if (left.every((count) => count === 0)) await closed;
  process.exit(0);
});

while (config.recover_every_ms) {
  await script.recover(config.tenant).catch((error) => console.error(`recover: ${error}`));
  await sleep(config.recover_every_ms);
}
