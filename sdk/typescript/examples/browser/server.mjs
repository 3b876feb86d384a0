// Serves the checkout page and its API: `node server.mjs [STORE] [PORT]`.

import { fileURLToPath } from "node:url";
import express from "express";
import { Client } from "holdfast-client";
import { idempotency } from "holdfast-client/express";

const [store = "127.0.0.1:7400", port = "3000"] = process.argv.slice(2);
const folderOf = (url) => fileURLToPath(new URL(".", url));
let charges = 0;

const app = express();
app.use(express.static(folderOf(import.meta.url)));
app.use("/holdfast-client", express.static(folderOf(import.meta.resolve("holdfast-client"))));
app.use(idempotency(new Client({ nodes: [store] }), { rules: { stage: "required" } }), express.json());
app.post("/v1/charges", (req, res) => {
  const { amount } = req.body;
  if (!(amount > 0)) return res.status(422).json({ detail: "the amount must be positive" });
  res.status(201).json({ id: ++charges, amount });
});
const server = app.listen(Number(port), "127.0.0.1", () => console.log(`http://127.0.0.1:${server.address().port}`));
