// Responses of gRPC-Web, whose failures have the HTTP status 200.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import express from "express";
import Fastify from "fastify";
import * as forExpress from "../src/adapters/express.js";
import * as forFastify from "../src/adapters/fastify.js";
import * as forWeb from "../src/adapters/web.js";
import { isGrpcWeb, statusInBody, statusInHeaders } from "../src/http/grpc-web.js";
import { Client, currentExecution, type HeaderLines, newKey, type RuleOptions } from "../src/index.js";
import { readJson, seededRandom, serve, startStore } from "./support.js";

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

test("the status is read as the vectors say", () => {
  for (const { name, headers, body_base64, code } of readJson("sdk/conformance/vectors/grpc-web.json").cases) {
    const body = Buffer.from(body_base64, "base64");
    const read = isGrpcWeb({ status: 200, headers })
      ? (statusInHeaders(headers) ?? statusInBody(headers, body))
      : undefined;
    assert.equal(read?.code ?? null, code, name);
  }
});

test("a status is found behind any messages, never in a cut body, and no bytes make the reader throw", (t) => {
  const random = seededRandom((message) => t.diagnostic(message));
  const text: HeaderLines = [["content-type", "application/grpc-web-text"]];
  for (let round = 0; round < 2000; round++) {
    const message = (length: number) =>
      Buffer.from([random(2), 0, 0, 0, length, ...Array.from({ length }, () => random(256))]);
    const [messages, code] = [Array.from({ length: random(4) }, () => message(random(40))), random(17)];
    const frames = [...messages, trailers(code)];
    const body = Buffer.concat(frames);
    const encoded = Buffer.from((random(2) ? frames : [body]).map((part) => part.toString("base64")).join(""));
    assert.deepEqual([statusInBody([TYPE], body)?.code, statusInBody(text, encoded)?.code], [code, code]);
    assert.equal(statusInBody([TYPE], body.subarray(0, random(body.length)))?.code, 2);
    for (const [headers, bytes] of [
      [[TYPE], body],
      [text, encoded],
    ] as [HeaderLines, Buffer][]) {
      bytes[random(bytes.length)] = random(256);
      assert.ok((statusInBody(headers, bytes)?.code ?? 0) <= 16);
    }
  }
});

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

    test("every code has its ending", async () => {
      const endings = async (rules: RuleOptions, ...before: Buffer[]) => {
        const bodies = Array.from({ length: 17 }, (_, code) => Buffer.concat([...before, trailers(code)]));
        const all = await Promise.all(bodies.map((body) => endingOf({ headers: [TYPE], body, rules })));
        return all.map(([letter]) => letter).join("");
      };
      assert.equal(await endings({}), "sffsfssrssssrfffr");
      assert.equal(await endings({}, frame(0, "message")), "sffsfssfssssfffff");
      if (name !== "web") return;
      assert.equal(await endings({ repeatable: false, statuses: [201] }), "sssssssrssssrsssr");
      assert.equal(await endings({ onLapse: "hold" }), "sllslssrssssrlllr");
      assert.equal(await endings({ onFailure: "release" }), "srrsrssrssssrrrrr");
      assert.equal(await endings({ profile: "stripe" }), "sssssssrssssrsssr");
    });

    test("only a pushback that is not negative invites the retry", async () => {
      const after = (ms: number) => frame(0x80, `grpc-status: 8\r\ngrpc-retry-pushback-ms: ${ms}\r\n`);
      const endings = [0, -1].map((ms) => endingOf({ headers: [TYPE], body: after(ms) }));
      assert.deepEqual(await Promise.all(endings), ["released", "stored"]);
    });

    test("the responses of the vectors are judged by their codes", async () => {
      const { cases } = readJson("sdk/conformance/vectors/grpc-web.json");
      for (const { name, headers, body_base64, code } of cases) {
        // `fetch` would decompress these.
        if (name.includes("compressed body")) continue;
        const expected = [null, 0, 3].includes(code) ? "stored" : "failed";
        assert.equal(await endingOf({ headers, body: Buffer.from(body_base64, "base64") }), expected, name);
      }
    });

    test("a response that is too long is judged by its headers alone", async () => {
      const long = { body: Buffer.concat([frame(0, "x".repeat(100)), trailers(14)]), rules: { maxResponseBytes: 50 } };
      assert.equal(await endingOf({ ...long, headers: [TYPE] }), "stored");
      assert.equal(await endingOf({ ...long, headers: [TYPE, ["grpc-status", "14"]] }), "failed");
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
