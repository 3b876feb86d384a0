// Express with the least that a team would write by hand: two SETs, without a lease or replays.
// Arguments: its port, the port of Redis, and the certificate of Redis.

import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";

const require = createRequire(new URL("../../typescript/package.json", import.meta.url));
const [express, { Redis }] = [require("express"), require("ioredis")];
const [port, redisPort, caFile] = process.argv.slice(2);
const redis = new Redis(Number(redisPort), "127.0.0.1", { tls: { ca: readFileSync(caFile) } });

const app = express().disable("x-powered-by").use(express.raw({ type: () => true }));
app.post("/plain/bare", async (req, res) => {
  const [key, digest] = [req.get("idempotency-key"), createHash("sha256").update(req.body).digest("hex")];
  if (!(await redis.set(key, digest, "EX", 30, "NX"))) return res.status(409).end();
  const body = { ok: true };
  await redis.set(key, JSON.stringify({ digest, body }), "EX", 86_400);
  res.status(201).json(body);
});
app.listen(Number(port), "127.0.0.1");
