// The guide's receiver of Stripe's events, with a row in PostgreSQL as its effect. Behind a gateway it has no middleware.
//
//   receiver.mjs PORT DATABASE [NODE SECRET]

import { createRequire } from "node:module";

const require = createRequire(new URL("../../typescript/package.json", import.meta.url));
const [express, { Pool }] = [require("express"), require("pg")];
const [{ Client }, { idempotency }] = [require("holdfast-client"), require("holdfast-client/express")];
const [port, connectionString, node, secret] = process.argv.slice(2);
const database = new Pool({ connectionString }).on("error", console.error);
const options = { tenant: "conformance", endpoint: "billing stripe", webhook: { sender: "stripe", secrets: [secret] } };
const protect = node ? [idempotency(new Client({ nodes: [node] }), options)] : [];

const app = express();
app.post("/hooks/stripe", ...protect, express.json(), async (req, res) => {
  await database.query("INSERT INTO effects (message) VALUES ($1)", [req.body.id]);
  res.json({ received: true });
});
app.listen(Number(port), "127.0.0.1", () => console.log("ready"));
