// Express with the least that a team would write by hand: two SETs and a GET, without a lease or stored headers.
// Arguments: its port, the port of Redis, and the certificate of Redis.

import { createHash, randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";

const require = createRequire(new URL("../../typescript/package.json", import.meta.url));
const [express, { Redis }] = [require("express"), require("ioredis")];
const [port, redisPort, caFile] = process.argv.slice(2);
const redis = new Redis(Number(redisPort), "127.0.0.1", { tls: { ca: readFileSync(caFile) } });
const padding = randomBytes(500_000).toString("hex");

const app = express().disable("x-powered-by").use(express.raw({ type: () => true, limit: "1mb" }));
app.post("/plain/bare", async (req, res) => {
  const [key, digest] = [req.get("idempotency-key"), createHash("sha256").update(req.body).digest("hex")];
  if (!(await redis.set(key, JSON.stringify({ digest }), "EX", 30, "NX"))) {
    const first = JSON.parse(await redis.get(key));
    return first.digest === digest && first.body ? res.status(201).json(first.body) : res.status(409).end();
  }
  const body = { padding: padding.slice(0, Number(req.get("conformance-padding"))) };
  await redis.set(key, JSON.stringify({ digest, body }), "EX", 86_400);
  res.status(201).json(body);
});
app.listen(Number(port), "127.0.0.1");
