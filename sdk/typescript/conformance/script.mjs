// What the servers of all frameworks share: the options of a mount, the scripted handler, and the saga.

import { createHash, randomBytes } from "node:crypto";
import { NotNow, Refused, Saga } from "holdfast-client";

const PADDING = randomBytes(500_000).toString("hex");

/** The result of the bare handler, for the value of the header `Conformance-Padding`. */
export const bareResult = (padding) => ({ padding: PADDING.slice(0, Number(padding ?? 0)) });

/** Its status, for the value of the header `Conformance-Status`. */
export const bareStatus = (status) => Number(status ?? 201);

export class Script {
  constructor(client, config) {
    this.client = client;
    this.config = config;
    this.order = new Saga("order", (saga, input) => this.#order(saga, input));
  }

  /** The options of a mount. `header` reads a header of the framework's request. */
  options(mount, header) {
    return {
      tenant: (request) => this.tenant(header(request, "conformance-tenant")),
      scope: mount.scope_header && ((request) => header(request, mount.scope_header)),
      caller: mount.caller_header && ((request) => header(request, mount.caller_header)),
      key: mount.key,
      webhook: mount.webhook,
      endpoint: mount.endpoint,
      methods: mount.methods,
      pages: mount.pages,
      challenge: mount.challenge,
      requestLimitMs: mount.request_limit_ms,
      silenceMs: mount.silence_ms,
      recordLimitMs: mount.record_limit_ms,
      maxBufferedBytes: mount.max_held_bytes,
      rules: {
        profile: mount.profile,
        inFlight: mount.in_flight,
        onFailure: mount.on_failure,
        repeatable: mount.repeatable,
        sharedKeys: mount.shared_keys,
        stage: mount.stage,
        leaseMs: mount.lease_ms,
        retentionMs: mount.retention_ms,
        waitMs: mount.wait_ms,
        workLimitMs: mount.work_limit_ms,
        maxRequestBytes: mount.max_request_bytes,
      },
    };
  }

  tenant(header) {
    return header === "-" ? undefined : (header ?? this.config.tenant);
  }

  recover(tenant) {
    return this.client.recover(tenant, [this.order], `conformance-${process.pid}`);
  }

  /** Reports an execution, and returns `status`, `headers`, and as `body` a buffer or an iterator of chunks. */
  async effect({ execution, ...request }) {
    const answer = await this.#report(request, execution);
    if (answer.checkpoint) await execution.checkpoint(answer.checkpoint.name, answer.checkpoint.data);
    if (answer.fate) execution?.setDisposition(answer.fate);
    if (answer.not_now === "own") throw new NotNow();
    if (answer.throw) throw new Error("the script throws");
    const { status, headers } = answer;
    return { status, headers, body: answer.chunks ? this.#chunks(answer) : Buffer.from(answer.body_base64, "base64") };
  }

  /** `kind` is `run` or `consume`. Returns whether the job is done. */
  async job(kind, key, { tenant, repeatable }, request) {
    const options = { tenant, repeatable, endpoint: `POST ${request.target}`, waitMs: 0 };
    const payload = request.body.toString();
    const notNow = () => Promise.reject(new NotNow());
    const work = async (execution) => {
      const answer = await this.#report(request, execution);
      if (answer.fate) execution.setDisposition(answer.fate);
      if (answer.not_now === "own") await notNow();
      if (answer.not_now === "inner") await this.client.run(`${key}-inner`, payload, notNow, options);
      if (answer.throw) throw new Error("the script throws");
      return "done";
    };
    const { action, status } = await this.client[kind](key, payload, work, options).catch(() => ({}));
    return action === "acknowledge" || status === "executed" || status === "replayed";
  }

  #report({ name, method, target, body }, execution) {
    return this.#driver("/effect", {
      case: name ?? null,
      pid: process.pid,
      method,
      target,
      body_sha256: createHash("sha256").update(body).digest("hex"),
      execution: execution ? describe(execution) : null,
    });
  }

  async *#chunks(answer) {
    for (const { wait, base64 } of answer.chunks) {
      if (wait) await (await fetch(this.config.driver + wait)).arrayBuffer();
      yield Buffer.from(base64, "base64");
    }
    if (!answer.break) return;
    // A stream that fails drops what it has buffered, and the last chunk is to be sent first.
    await new Promise((resolve) => setImmediate(resolve));
    throw new Error("the script breaks the body");
  }

  async #order(saga, input) {
    const results = [];
    for (const { name, undo } of input.steps) {
      const act = (action) => (step, result) => this.#step({ case: input.case, action, step: name }, step, result);
      try {
        results.push(await saga.step(name, act("do"), undo ? act("undo") : undefined));
      } catch (error) {
        if (!input.catch) throw error;
      }
    }
    if (typeof input.refuse === "string") throw new Refused(input.refuse);
    return { status: 201, headers: { "content-type": "application/json" }, body: JSON.stringify({ results }) };
  }

  async #step(names, { key, fencing }, result = null) {
    const answer = await this.#driver("/step", { ...names, pid: process.pid, key, fencing_token: fencing, result });
    if (answer.not_now) throw new NotNow();
    if (answer.refused) throw new Refused(answer.refused.detail, answer.refused.status);
    if (answer.throw) throw new Error("the script throws");
    return answer.result;
  }

  async #driver(path, message) {
    const headers = { "content-type": "application/json" };
    const response = await fetch(this.config.driver + path, { method: "POST", headers, body: JSON.stringify(message) });
    if (!response.ok) throw new Error(`the driver answered ${response.status}`);
    return response.json();
  }
}

function describe(execution) {
  const { tenant, key, attempt, possibleDuplicate, fencing, previousCheckpoint: checkpoint } = execution;
  return {
    tenant,
    key,
    attempt,
    possible_duplicate: possibleDuplicate,
    fencing_token: fencing,
    checkpoint: checkpoint ? { name: checkpoint.name, data: Buffer.from(checkpoint.data).toString() } : null,
    propagated: execution.headersFor("next"),
  };
}
