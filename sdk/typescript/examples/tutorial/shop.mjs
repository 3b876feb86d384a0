// The shop of docs/guides/tutorial.md: charges a card at the bank, once for each user and key.

import express from "express";
import { Client } from "holdfast-client";
import { executionOf, idempotency } from "holdfast-client/express";
import { Webhook } from "standardwebhooks";
import * as bank from "./bank.mjs";

// A real service takes the user from its authentication, which runs before the middleware.
const userOf = (req) => req.get("x-user-id");

const app = express();
const client = new Client({ nodes: ["127.0.0.1:7400"] });
const webhook = new Webhook(process.env.CHECK_SECRET);

// Tells the store whether a held key has charged.
app.post("/check", express.raw({ type: "*/*" }), async (req, res) => {
  const question = webhook.verify(req.body, req.headers);
  const { state, charge } = await bank.post("/inquiries", { reference: question.key, token: question.fencing_token });
  if (state === "charged") res.json({ verdict: "executed", response: { status: 201, body: { charge } } });
  else if (state === "cancelled") res.json({ verdict: "not_executed" });
  else res.sendStatus(503);
});

app.use(idempotency(client, { tenant: "shop", scope: userOf }), express.json());

app.post("/charges", async (req, res) => {
  const { key, fencing } = executionOf(req);
  res.status(201).json(await bank.post("/charges", { reference: key, token: `${fencing}`, cents: req.body.cents }));
});

app.listen(8080, "127.0.0.1", (error) => {
  if (error) throw error;
  console.log("the shop listens on 127.0.0.1:8080");
});
