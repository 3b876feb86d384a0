// The worker of docs/guides/tutorial.md: asks the bank about each held charge, and resolves its key.

import { Client } from "holdfast-client";
import * as bank from "./bank.mjs";

const client = new Client({ nodes: ["127.0.0.1:7400"] });

async function resolve(claim) {
  const inquiry = { reference: claim.key, token: `${claim.fencing}` };
  const answer = await bank.post("/inquiries", inquiry).catch(() => undefined);
  switch (answer?.state) {
    case "charged": {
      const body = JSON.stringify({ charge: answer.charge });
      await claim.complete({ status: 201, headers: { "content-type": "application/json" }, body });
      return "charged";
    }
    case "cancelled":
      return (await client.resolveNotExecuted(claim, "bank-check", "cancelled")) ? "not charged" : "taken over";
    default:
      await claim.release();
      return "unknown, stays held";
  }
}

for await (const { key } of client.list("shop", { state: "outcome_unknown", endpoint: "POST /charges" })) {
  const claim = await client.claim({ tenant: "shop", key, worker: "bank-check" });
  if (claim.outcome === "claimed") console.log(`${key}: ${await resolve(claim.grant)}`);
}
await client.close();
