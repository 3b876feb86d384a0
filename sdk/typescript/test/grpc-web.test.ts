// Responses of gRPC-Web, whose failures have the HTTP status 200.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import express from "express";
import Fastify from "fastify";
import * as forExpress from "../src/adapters/express.js";
import * as forFastify from "../src/adapters/fastify.js";
import * as forWeb from "../src/adapters/web.js";
import { Client, currentExecution, type HeaderLines, newKey, type RuleOptions } from "../src/index.js";
import { serve, startStore } from "./support.js";

const client = new Client({ nodes: [(await startStore()).address] });
const TYPE: [string, string] = ["content-type", "application/grpc-web+proto"];
const frame = (flags: number, content: string) =>
  Buffer.from([flags, 0, 0, 0, content.length, ...Buffer.from(content)]);
const trailers = (code: number) => frame(0x80, `grpc-status: ${code}\r\n`);

interface Reply {
  headers: HeaderLines;
  body: Buffer<ArrayBuffer>;
  rules?: RuleOptions;
}

const replies = new Map<unknown, Reply>();
const flags = new Map<unknown, boolean[]>();
const rules = ({ endpoint }: { endpoint: string }) => ({
  waitMs: 5000,
  repeatable: true,
  ...replies.get(endpoint.slice(6))?.rules,
});

function execute(): Reply {
  const { key, possibleDuplicate } = currentExecution() ?? assert.fail();
  flags.get(key)?.push(possibleDuplicate);
  return replies.get(key) ?? assert.fail();
}

const viaExpress = await serve(
  express().use(forExpress.idempotency(client, { rules }), (_req, res) => {
    const { headers, body } = execute();
    res.writeHead(200, Object.fromEntries(headers)).write(body.subarray(0, 3));
    setImmediate(() => res.end(body.subarray(3)));
  }),
);
const fastify = Fastify().register(forFastify.idempotency(client, { rules }));
fastify.post("/*", async (_request, reply) => {
  const { headers, body } = execute();
  return reply.headers(Object.fromEntries(headers)).send(body);
});
await fastify.ready();
const viaFastify = await serve(fastify.server);
const viaWeb = forWeb.idempotency(client, { rules })(() => {
  const { headers, body } = execute();
  return new Response(body, { headers });
});
const SENDERS: Record<string, (path: string, init: RequestInit) => Promise<Response>> = {
  express: (path, init) => fetch(`http://${viaExpress}/${path}`, init),
  fastify: (path, init) => fetch(`http://${viaFastify}/${path}`, init),
  web: (path, init) => viaWeb(new Request(`http://shop.test/${path}`, init)),
};

for (const [name, sender] of Object.entries(SENDERS)) {
  describe(name, { concurrency: true }, () => {
    function callOf(reply: Reply) {
      const key = newKey();
      replies.set(key, reply);
      flags.set(key, []);
      return { key, send: () => sender(key, { method: "POST", headers: { "idempotency-key": key } }) };
    }

    /** The ending of a call, as its retry shows it. */
    async function endingOf(reply: Reply): Promise<string> {
      const { key, send } = callOf(reply);
      const first = await send();
      assert.deepEqual([first.status, Buffer.from(await first.arrayBuffer())], [200, reply.body]);
      const status = first.headers.get("idempotency-status");
      if (status !== "released") return status === "executed" ? "stored" : "lapses";
      await (await send()).arrayBuffer();
      return flags.get(key)?.[1] ? "failed" : "released";
    }

    test("the store gets the status at the end of the body", async () => {
      const endings = [0, 14, 12].map((code) => endingOf({ headers: [TYPE], body: trailers(code) }));
      assert.deepEqual(await Promise.all(endings), ["stored", "failed", "released"]);
    });

    test("the store gets a pushback that is not among the stored headers", async () => {
      const headers: HeaderLines = [TYPE, ["grpc-status", "8"], ["grpc-retry-pushback-ms", "0"]];
      assert.equal(await endingOf({ headers, body: Buffer.alloc(0), rules: { headers: [] } }), "released");
    });

    test("a replay has the status of its call", async () => {
      const status = {
        "grpc-status": "5",
        "grpc-message": "no",
        "grpc-status-details-bin": "CAU",
        "grpc-encoding": "gzip",
      };
      const { send } = callOf({ headers: [TYPE, ...Object.entries(status)], body: Buffer.alloc(0) });
      await send();
      const { headers } = await send();
      assert.equal(headers.get("idempotency-status"), "replayed");
      for (const [name, value] of Object.entries(status)) assert.equal(headers.get(name), value);
    });
  });
}
