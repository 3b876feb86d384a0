// The guide's BullMQ worker, with a row in PostgreSQL as its effect.
//
//   bullmq-worker.mjs send REDIS_PORT COUNT
//   bullmq-worker.mjs work REDIS_PORT NODE DATABASE

import { createRequire } from "node:module";

const require = createRequire(new URL("../../typescript/package.json", import.meta.url));
const [{ Queue, Worker }, { Pool }] = [require("bullmq"), require("pg")];
const [{ Client }, { processor }] = [require("holdfast-client"), require("holdfast-client/bullmq")];
const [command, redisPort, ...rest] = process.argv.slice(2);
const connection = { host: "127.0.0.1", port: Number(redisPort) };

if (command === "send") {
  const queue = new Queue("orders", { connection });
  const job = (_, number) => ({ name: "charge", data: { order: `m${number}` }, opts: { attempts: 5 } });
  await queue.addBulk(Array.from({ length: Number(rest[0]) }, job));
  await queue.close();
} else {
  const [node, connectionString] = rest;
  const client = new Client({ nodes: [node] });
  const database = new Pool({ connectionString }).on("error", console.error);
  const options = { tenant: "conformance", endpoint: "charge", key: (job) => job.data.order };
  const charge = processor(client, options, async (job) => {
    await database.query("INSERT INTO effects (message) VALUES ($1)", [job.data.order]);
    return "charged";
  });
  await new Worker("orders", charge, { connection, maxStalledCount: 20 }).waitUntilReady();
  console.log("ready");
}
