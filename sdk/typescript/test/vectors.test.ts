// The vectors that the Rust code wrote.

import assert from "node:assert/strict";
import { test } from "node:test";
import type { Grant } from "../src/client/grant.js";
import { decide } from "../src/client/verdict.js";
import { Execution } from "../src/execution.js";
import { admit, readKey } from "../src/http/admission.js";
import { describedHeaders, marksOf, productOf, withMarks } from "../src/http/headers.js";
import { keySourceOf } from "../src/http/key-source.js";
import { problemResponse, refusalOfDenial } from "../src/http/refusals.js";
import { resolveRules } from "../src/http/rules.js";
import { fieldsOf, hostOf, isSecretHeader, jointDigest, senderOf } from "../src/http/sender.js";
import { decodeEnvelope, encodeOutcome, encodeResponse } from "../src/http/stored-response.js";
import {
  childKey,
  type Envelope,
  endpointName,
  FencingToken,
  type HeaderLines,
  keyFromParts,
  NotNow,
  parseKey,
  Refused,
  Saga,
  scopedKey,
  uuidKey,
} from "../src/index.js";
import { formatTag, keyFromHeader, mintTag, partitionOf } from "../src/keys.js";
import { type Json, readJson, textOf } from "./support.js";

const vectors = (name: string) => readJson(`sdk/conformance/vectors/${name}.json`);
const sorted = (headers: HeaderLines) =>
  headers.toSorted(([one], [other]) => Number(one > other) - Number(one < other));
const rulesOf = ({ on_lapse, on_failure, in_flight, ...rest }: Json) =>
  resolveRules(undefined, { ...rest, onLapse: on_lapse, onFailure: on_failure, inFlight: in_flight });
const envelopeOf = ({ body_base64, ...head }: Json) => ({ ...head, body: Buffer.from(body_base64, "base64") });
const shown = ({ status, headers, body }: Envelope) => ({
  status,
  headers: sorted(headers),
  body_base64: Buffer.from(body).toString("base64"),
});

/** Checks every case, and names the one that fails. */
async function each(cases: Json[], check: (vector: Json) => unknown): Promise<void> {
  assert.ok(cases.length > 0);
  for (const vector of cases) {
    try {
      await check(vector);
    } catch (cause) {
      throw new Error(JSON.stringify(vector).slice(0, 400), { cause });
    }
  }
}

test("keys, partitions and child keys", async () => {
  const keys = readJson("sdk/rust/vectors/keys.json");
  const messages: Json = {
    empty: /empty/,
    too_long: /at most/,
    not_visible: /visible/,
    quoting: /quoted/,
    tag_parts: /starts with/,
    tag_home: /^home/,
    tag_mint_epoch: /^mint epoch/,
    tag_uuid: /^uuid/,
  };
  await each(keys.valid, ({ tenant, key, tag, partitions }) => {
    assert.deepEqual(parseKey(key), tag && { home: tag.home, mintEpoch: BigInt(tag.mint_epoch), uuid: tag.uuid });
    for (const [count, partition] of Object.entries(partitions))
      assert.equal(partitionOf(tenant, key, Number(count)), partition);
  });
  await each(keys.invalid, ({ key, error }) => assert.throws(() => parseKey(key), { message: messages[error] }));
  await each(keys.header_values, ({ value_hex, key, error }) => {
    const read = () => keyFromHeader(Buffer.from(value_hex, "hex").toString("latin1"));
    if (error) assert.throws(read, { message: messages[error] });
    else assert.equal(read(), key);
  });
  await each(keys.minted, ({ home, mint_epoch, unix_ms, random_hex, key }) => {
    const tag = mintTag(home, Number(unix_ms), Buffer.from(random_hex, "hex"));
    assert.equal(formatTag({ ...tag, mintEpoch: BigInt(mint_epoch) }), key);
  });
  await each(readJson("sdk/rust/vectors/child.json").children, ({ parent, step, child, uuid }) =>
    assert.deepEqual([childKey(parent, step), uuidKey(child)], [child, uuid]),
  );
  assert.throws(() => uuidKey(undefined as never), /not a string/);
});

test("key sources and scopes", async () => {
  const { parts, scopes, bodies, webhooks } = vectors("key-sources");
  await each(parts, ({ parts: [name, ...values], key }) => assert.equal(keyFromParts(name, ...values), key));
  await each(scopes, ({ scope, key, scoped, slot, child }) => {
    assert.deepEqual([scopedKey(scope, key), childKey(scoped, "charge")], [scoped, child]);
    assert.equal(partitionOf("shop", scoped, 1_000_003), Number(BigInt(slot) % 1_000_003n));
    assert.doesNotThrow(() => parseKey(scoped));
    assert.throws(() => keyFromHeader(scoped));
  });
  await each([...bodies, ...webhooks], ({ name, members, sender, secrets, headers, body, now_unix_ms, result }) => {
    const source = keySourceOf(name && { name, members }, sender && { sender, secrets });
    const request = { headers, body: Buffer.from(body), partial: false, isRebuilt: false };
    const found: Json = source?.webhook?.verify(request, Number(now_unix_ms)) ?? source?.read(request);
    assert.equal(found?.key ?? found?.code ?? "none", result);
  });
});

test("header values", async () => {
  const { keys, endpoints, products, described, responses } = vectors("header-values");
  await each(keys, ({ lines, key, error }) => {
    const read: Json = readKey(
      lines.map((line: string) => ["idempotency-key", line]),
      "idempotency-key",
    );
    assert.deepEqual([read?.key, read?.detail], [key, error]);
  });
  await each(endpoints, ({ method, path, name }) => assert.equal(endpointName(method, path), name));
  await each(products, ({ user_agent, product }) => assert.equal(productOf([["user-agent", user_agent]]), product));
  await each(described, (vector) => {
    const of = (compared?: string[]) => describedHeaders(vector.headers, compared);
    assert.deepEqual(
      [of(), of([])].map((lines) => (lines ? sorted(lines) : null)),
      [vector.described, vector.without_credentials],
    );
  });
  await each(responses, ({ status, profile, key_line, expires_at_unix_ms, epoch, unavailable, before, after }) => {
    const expiresAt = expires_at_unix_ms ? new Date(Number(expires_at_unix_ms)) : undefined;
    const facts = {
      status,
      profile,
      keyLine: key_line,
      expiresAt,
      epoch: epoch ?? undefined,
      unavailable: unavailable ?? undefined,
    };
    assert.deepEqual(sorted(withMarks(before, marksOf(facts))), after);
  });
});

test("admission", async () => {
  const { cases, now_unix_ms, protected_methods } = vectors("admission");
  await each(cases, ({ rules: given, method, headers, admission, key, code, detail }) => {
    const rules = rulesOf(given);
    const head = {
      method,
      headers,
      isMethodProtected: protected_methods.includes(method),
      nowUnixMs: Number(now_unix_ms),
    };
    const result: Json = admit(head, rules);
    const kind = !result ? "pass" : rules.stage === "observe" ? "observe" : result.code ? "refuse" : "protect";
    const said = result?.code && JSON.parse(textOf(problemResponse(result, { rules, pages: "" }).body)).detail;
    assert.deepEqual([kind, result?.key, result?.code, detail && said], [admission, key, code, detail]);
  });
});

test("callers", async () => {
  const { cases, omitted, omitted_beginnings, secret_words, secret, not_secret } = vectors("callers");
  const begun = omitted_beginnings.flatMap((beginning: string) => [`${beginning}key`, `x-${beginning}key`]);
  await each([...omitted, ...begun], (name) => assert.equal(fieldsOf([[name, "1"]]).size, 0));
  await each([...secret, ...secret_words], (name) => assert.ok(isSecretHeader(name)));
  await each([...not_secret, ...begun], (name) => assert.ok(!isSecretHeader(name)));
  await each(cases, ({ key, headers, named, host, fields, caller, digest_fields, joint_digest }) => {
    const sender = senderOf(key, hostOf(headers), fieldsOf(headers), named);
    assert.deepEqual([sender.host, Object.fromEntries(sender.fields), sender.caller], [host, fields, caller]);
    assert.equal(jointDigest(key, fieldsOf(headers), digest_fields), joint_digest);
  });
});

test("problems", async () => {
  const cases = vectors("problems").cases.filter((vector: Json) => !vector.gateway_only);
  await each(cases, ({ code, with: facts, rules, epoch_header, pages, status, headers, body }) => {
    const values = {
      ...facts,
      limitMs: facts.limit_ms,
      retryAfterMs: facts.retry_after_ms,
      quota: facts.quota ?? undefined,
      windowSeconds: facts.window_s ?? undefined,
      sha256: facts.sha256 ?? undefined,
    };
    const refusal = facts.limit
      ? refusalOfDenial({ ...values, outcome: "limited" })
      : code === "superseded"
        ? refusalOfDenial({ outcome: code, knownEpoch: facts.epoch })
        : { ...values, code };
    const response = problemResponse(refusal, { rules: rulesOf(rules), pages, epoch: epoch_header ?? undefined });
    assert.deepEqual([response.status, sorted(response.headers), textOf(response.body)], [status, headers, body]);
  });
});

test("envelopes", async () => {
  const { responses, outcomes, decoded } = vectors("envelopes");
  await each(responses, ({ rules, response, envelope }) =>
    assert.deepEqual(shown(encodeResponse(envelopeOf(response), rulesOf(rules))), envelope),
  );
  await each(outcomes, ({ status, reason, sha256, envelope }) =>
    assert.deepEqual(shown(encodeOutcome(status, reason, sha256 ?? undefined)), envelope),
  );
  await each(decoded, ({ envelope, response, outcome }) => {
    const result: Json = decodeEnvelope(envelopeOf(envelope));
    if (response) assert.deepEqual(shown(result), response);
    else if (outcome)
      assert.deepEqual(result, { ...outcome, code: "replay-unavailable", sha256: outcome.sha256 ?? undefined });
    else assert.equal(result.code, "store-refused");
  });
});

test("sagas", async () => {
  const perform = (act: Json) => {
    if ("not_now" in act) throw new NotNow(act.not_now ?? undefined);
    if ("refused" in act) throw new Refused(act.refused, act.status);
    if ("error" in act) throw new Error(act.error);
    return act.ok;
  };
  await each(vectors("sagas").runs, async (vector) => {
    const events: object[] = [];
    let writes = 0;
    const name = `saga:${vector.saga}`;
    const grant = {
      key: vector.key,
      fencing: new FencingToken(1n, 1n),
      remainingMs: 1000,
      previousCheckpoint: vector.checkpoint === null ? undefined : { name, data: Buffer.from(vector.checkpoint) },
      async checkpoint(given: string, checkpoint: string) {
        const held = given === name && !(writes++ >= vector.writes_fail_from);
        if (held) events.push({ checkpoint });
        return { held, state: "held" };
      },
    };
    const saga = new Saga(vector.saga, async (context) => {
      for (const step of vector.steps) {
        await context.step(
          step.name,
          ({ key }) => events.push({ do: step.name, key }) && perform(step.do),
          step.undo
            ? ({ key }, result) => events.push({ undo: step.name, key, result }) && perform(step.undo)
            : undefined,
        );
      }
      return { status: 201, body: JSON.stringify(perform(vector.finish)) };
    });
    const execution = new Execution(grant as unknown as Grant, () => {});
    const response = await saga.run(execution, vector.input);
    assert.deepEqual(events, vector.events);
    assert.deepEqual(
      { status: response.status, headers: [...response.headers], body: await response.text() },
      vector.response,
    );
    assert.equal(execution.chosen?.disposition, vector.disposition);
  });
});

test("the steps of the gate", () => {
  const { cases } = vectors("gate");
  assert.ok(cases.length > 0);
  for (const each of cases) {
    const step = decide({
      isOverload: each.is_overload,
      isHeard: each.is_heard,
      answer: each.answer ?? undefined,
      addresses: each.addresses,
      inquiries: each.inquiries.map(([finding, answer]: Json) => ({ finding, answer })),
      hasWaited: each.has_waited,
    });
    assert.equal(step, each.step, JSON.stringify(each));
  }
});
