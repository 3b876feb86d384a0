// Runs the tests in frameworks/orms, which need a generated client of Prisma and a PostgreSQL server.

import assert from "node:assert/strict";
import { cpSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { packedPackage, shell } from "./guides.js";
import { PACKAGE, start, startStore, temporaryFolder } from "./support.js";

const FRAMEWORKS = join(PACKAGE, "frameworks");
/** With these, Prisma neither reports its use nor downloads its engine for migrations. */
const PRISMA = `CHECKPOINT_DISABLE=1 PRISMA_SCHEMA_ENGINE_BINARY=/usr/bin/false "${FRAMEWORKS}/node_modules/.bin/prisma"`;
const TSC = `"${PACKAGE}/node_modules/.bin/tsc" --ignoreConfig --strict --skipLibCheck --types node --module nodenext`;
/** PostgreSQL does not run as root. */
const POSTGRES = `
  for programs in /usr/lib/postgresql/*/bin; do PATH="$PATH:$programs"; done
  as=
  if [ "$(id -u)" = 0 ]; then chown postgres .; as="setpriv --reuid=postgres --regid=postgres --clear-groups"; fi
  $as initdb --no-sync --auth=trust --username=postgres --encoding=UTF8 --no-locale data
  exec $as postgres -D data -k "$PWD" -h ""`;

test("receipts with Prisma and Drizzle", async (t) => {
  const store = await startStore("--severity", "critical");
  const sockets = temporaryFolder();
  await start("sh", ["-ec", POSTGRES], /ready to accept/, sockets);
  await packedPackage();
  const project = temporaryFolder(join(FRAMEWORKS, "dist"));
  cpSync(join(FRAMEWORKS, "orms"), project, { recursive: true });
  writeFileSync(join(project, "package.json"), '{ "type": "module" }');
  const commands = `
    npm install --silent --no-package-lock "$HOLDFAST_PACKAGE"
    ${PRISMA} generate --schema schema.prisma
    ${TSC} receipts.ts
    node --test-reporter=spec receipts.js ${store.address} "postgresql:///postgres?host=${sockets}&user=postgres"`;
  t.diagnostic(await shell(commands, project).catch((error) => assert.fail(error.stdout + error.stderr)));
});
