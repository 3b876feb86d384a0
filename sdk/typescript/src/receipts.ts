// Commits a response in the PostgreSQL transaction of its effect, and finishes held keys from it. The protocol is
// described in docs/guides/receipts.md.

import type { Pool, PoolClient } from "pg";
import type { Grant } from "./client/grant.js";
import { NoResultError } from "./client/job.js";
import { ENVELOPE_REFUSED, isEnvelopeRefused } from "./client/lease.js";
import type { ClientOptions } from "./client/options.js";
import { checkFinished, decodeResult, encodeResult } from "./client/results.js";
import { StoreClient } from "./client/store-client.js";
import type { Envelope, EnvelopeInit } from "./client/types.js";
import type { Execution } from "./execution.js";
import { MAX_BODY_BYTES } from "./http/rules.js";
import { decodeEnvelope, encodeOutcome, toEnvelope } from "./http/stored-response.js";
import { type Log, warnOnce } from "./log.js";
import { brand } from "./platform/brand.js";
import {
  type Database,
  type DatabaseClient,
  ISOLATION_LEVELS,
  type Observer,
  ROLLED_BACK,
  sqlStateOf,
  type Transaction,
  type TransactOptions,
  withDatabase,
} from "./receipt-database.js";
import * as table from "./receipt-table.js";

export type { DatabaseClient, TransactOptions } from "./receipt-database.js";
export { SCHEMA } from "./receipt-table.js";

/** Each waits 250 ms for the row. */
const LOCK_TRIES = 40;
const LOCK_NOT_AVAILABLE = "55P03";
const SERIALIZATION_FAILURE = "40001";
const ENDED =
  "the work ended its transaction or set application_name, so it may have written without a receipt: " +
  "leave both to transact, and resolve the key as docs/guides/receipts.md says";
const UNUSED = "the work did not use its transaction: what it writes elsewhere has no receipt, and may be repeated";
const SECOND =
  "a request or job has one receipt, so the work of its second transaction was not called: " +
  "write both in one transaction, or run the second as a job with a child key";

/** A later attempt has taken over, or the lease has expired. The work was not called. */
export class FencedError extends Error {
  override readonly name = "FencedError";

  constructor() {
    super("the attempt no longer holds its key, and wrote nothing: retry with the same key");
  }
}
brand(FencedError, "FencedError");

/**
 * Commits what `work` writes together with its response, or returns the response that was committed before.
 *
 * Without an execution no receipt is written. After an exception no response is stored for the key, and it is safe to
 * call this again, also if the outcome of the commit is unknown.
 *
 * @param database A pool of pg, Drizzle on such a pool, or a client of Prisma. The work gets its transaction.
 * @throws {FencedError} This attempt is outdated.
 * @throws {Error} If an earlier call within this execution has returned.
 */
export async function transact<Handle = PoolClient>(
  database: DatabaseClient<Handle>,
  execution: Execution | undefined,
  work: (db: Handle) => Promise<Response | EnvelopeInit>,
  options: TransactOptions = {},
): Promise<Envelope> {
  if (options.isolation !== undefined && !Object.hasOwn(ISOLATION_LEVELS, options.isolation)) {
    throw new TypeError(`isolation is ${options.isolation}: write one of ${Object.keys(ISOLATION_LEVELS).join(", ")}`);
  }
  const respond = async (db: Handle) => toEnvelope((await work(db)) ?? {});
  if (!execution) return withDatabase(database, (db) => db.transaction(options, (tx) => respond(tx.handle as Handle)));
  if (execution.hasReceipt) throw new Error(SECOND);
  const response = await withReceipt(database, execution, respond, options);
  // A call that ran beside another has got that one's receipt.
  if (execution.hasReceipt) throw new Error(SECOND);
  execution.hasReceipt = true;
  return response;
}

/** {@link transact} for the effect of `Client.run`: the work returns a JSON value. */
export async function transactJson<Value, Handle = PoolClient>(
  database: DatabaseClient<Handle>,
  execution: Execution,
  work: (db: Handle) => Promise<Value>,
  options: TransactOptions = {},
): Promise<Value> {
  return decodeResult(
    await transact(database, execution, async (db) => encodeResult(checkFinished(await work(db))), options),
  );
}

/** Which keys a worker decides on. */
export interface ReceiptWorkerOptions {
  /** The exact names of the endpoints that have all of their effects inside `transact`. */
  endpoints: readonly string[];
  /** The time from which that is true of every process. Keys from before it are skipped. */
  since: Date;
  /** Default: the client's `defaultTenant`. */
  tenant?: string | undefined;
}

/** What the worker did with a key. `skipped`: another worker has it, or receipts cannot decide it. */
export interface ReceiptRecovery {
  key: string;
  status: "completed" | "released" | "skipped" | "failed";
  error?: unknown;
}

/** Finishes held keys from their receipts, and removes old receipts. To release a key it needs the role `operator`. */
export class ReceiptWorker {
  readonly #client: StoreClient;
  readonly #name: string;
  readonly #endpoints: ReadonlySet<string>;
  readonly #since: Date;
  readonly #tenant: string;

  /** @param name The name of the worker, for the history of keys. */
  constructor(store: ClientOptions, name: string, { endpoints, since, tenant }: ReceiptWorkerOptions) {
    if (!Array.isArray(endpoints) || !endpoints.every(Boolean) || endpoints.includes("default")) {
      throw new TypeError(
        "endpoints must be a list of names, without `default`, which all unnamed jobs share. " +
          "A job that gets a name refuses its earlier keys as a mismatch: see docs/guides/consumers.md#policies",
      );
    }
    if (!(since instanceof Date) || Number.isNaN(since.getTime())) {
      throw new TypeError("since is not a valid Date: write the time from which every process writes receipts");
    }
    this.#client = new StoreClient(store);
    this.#name = name;
    this.#endpoints = new Set(endpoints);
    this.#since = since;
    this.#tenant = tenant ?? store.defaultTenant ?? "default";
  }

  /** Completes or releases the keys whose outcome is unknown. One pass: call it periodically. */
  async recover(pool: Pool): Promise<ReceiptRecovery[]> {
    const recoveries: ReceiptRecovery[] = [];
    for await (const { key, endpoint } of this.#client.list(this.#tenant, { state: "outcome_unknown" })) {
      if (!this.#endpoints.has(endpoint)) continue;
      try {
        recoveries.push({ key, status: await this.#recoverKey(pool, key) });
      } catch (error) {
        this.#client.log("a key was not recovered from its receipt", { endpoint, error });
        recoveries.push({ key, status: "failed", error });
      }
    }
    return recoveries;
  }

  /** Removes the rows that are older than this, unless their key is unfinished. Returns how many. */
  async prune(pool: Pool, olderThanMs: number): Promise<number> {
    if (!Number.isFinite(olderThanMs) || olderThanMs < 0) {
      throw new TypeError(`olderThanMs is ${olderThanMs}: write the retention of the keys`);
    }
    for (let after = "", removed = 0; ;) {
      const { rows } = await pool.query<{ key: string }>(table.LIST_OLD, [this.#tenant, after, olderThanMs / 1000]);
      if (rows.length === 0) return removed;
      const finished: string[] = [];
      for (const { key } of rows) {
        const record = await this.#client.lookup(this.#tenant, key);
        if (!record || record.state === "completed") finished.push(key);
        after = key;
      }
      removed += (await pool.query(table.DELETE_OLD, [this.#tenant, finished, olderThanMs / 1000])).rows.length;
    }
  }

  /** Closes the connections to the store. */
  async close(): Promise<void> {
    await this.#client.close();
  }

  async #recoverKey(pool: Pool, key: string): Promise<ReceiptRecovery["status"]> {
    const route = { tenant: this.#tenant, key };
    const record = await this.#client.lookup(this.#tenant, key);
    // A checkpoint shows work outside the transaction.
    if (!record?.history[0] || record.checkpoint || record.history[0].at < this.#since) return "skipped";
    const claim = await this.#client.claim({ ...route, worker: this.#name });
    if (claim.outcome === "limited") throw new NoResultError(claim);
    if (claim.outcome !== "claimed") return "skipped";
    const { grant } = claim;
    let receipt: Envelope | undefined;
    try {
      const row = table.rowOf(grant);
      // The list and the record may be older than the claim.
      if (!this.#endpoints.has(row.endpoint) || grant.previousCheckpoint) return "skipped";
      receipt = await withDatabase(pool, (db) => fence(db, row));
    } finally {
      if (!receipt) await grant.release();
    }
    if (receipt)
      return complete(grant, receipt, (...entry) => warnOnce(this.#client, ...entry)).then(() => "completed");
    const isResolved = await this.#client.resolveNotExecuted(grant, this.#name, "fenced, and there is no receipt");
    return isResolved ? "released" : "skipped";
  }
}

async function withReceipt<Handle>(
  database: DatabaseClient<Handle>,
  execution: Execution,
  respond: (db: Handle) => Promise<Envelope>,
  options: TransactOptions,
): Promise<Envelope> {
  const row = table.rowOf(execution);
  let hasEnded = false;
  let hasWorked = false;
  let isUsed = false;
  const observer: Observer = {
    onUse() {
      isUsed = true;
    },
    onEnd() {
      hasEnded = true;
    },
  };
  const execute = async (tx: Transaction) => {
    // This stops an attempt that was paused for so long that its fence is pruned.
    if (execution.remainingMs === 0) throw new FencedError();
    hasWorked = true;
    try {
      const response = await tx.lend(respond, observer);
      if (!isUsed && response.status < 400) execution.log(UNUSED, { endpoint: row.endpoint });
      const kept = decodeEnvelope(response);
      if ("code" in kept) throw new TypeError("the work must return a response with valid headers");
      const values = [...row.values, row.label, kept.status, JSON.stringify(kept.headers), kept.body];
      if ((await tx.query(table.WRITE, values)).length > 0) return response;
    } catch (cause) {
      // A transaction that is aborted or disconnected cannot commit.
      hasEnded ||= await tx.query(table.HAS_ENDED, [row.label]).then(
        (rows) => rows.length > 0,
        () => false,
      );
      throw cause;
    }
    hasEnded = true;
    throw new Error("the receipt was not written");
  };
  try {
    const response = await withDatabase(database, async (db) => {
      const receipt = execution.possibleDuplicate ? await fence(db, row) : undefined;
      const response = receipt ?? (await withLock(db, row, table.ENTER, options, execute));
      if (hasWorked && !db.reportsRollback) await checkCommit(db, row);
      return response;
    });
    if (execution.chosen?.disposition === "lapses" && execution.saga !== "running") execution.chosen = undefined;
    return response;
  } catch (error) {
    // The store accepts the response of an outdated attempt too. An error page must not displace the receipt.
    if (hasEnded || execution.chosen?.disposition !== "released")
      execution.chosen = { isFromReceipt: !execution.chosen, ...execution.chosen, disposition: "lapses" };
    if (hasEnded) {
      await withDatabase(database, (db) => db.query(table.SEAL, row.values)).catch((failure) => {
        execution.log("the row of work that ended its transaction may not be sealed", { error: failure });
      });
      throw new Error(ENDED, { cause: error });
    }
    throw error;
  }
}

/** It reads in a transaction, because an ORM may send any other query to a replica. */
async function checkCommit(db: Database, row: table.Row): Promise<void> {
  const found = await db.transaction({}, (tx) => tx.query(table.IS_COMMITTED, row.values));
  if (found.length === 0) throw new Error(ROLLED_BACK);
}

/** Returns the receipt. Without one, no earlier attempt has committed, and none will. */
function fence(db: Database, row: table.Row): Promise<Envelope | undefined> {
  return withLock(db, row, table.LOCK, {}, async () => undefined);
}

/** Returns the receipt, or else runs `body` in a transaction that has written its token to the row. */
async function withLock<T>(
  db: Database,
  row: table.Row,
  lock: string,
  options: TransactOptions,
  body: (tx: Transaction) => Promise<T>,
) {
  let hasLock = false;
  const attempt = async (tx: Transaction): Promise<Envelope | T> => {
    const [own] = await tx.query(table.LABEL, [row.label]);
    const isSealed = async () => (await tx.query(table.IS_SEALED, row.values.slice(0, 3))).length > 0;
    // A fence of another origin would replace the seal.
    if (lock === table.LOCK && (await isSealed())) throw new Error(ENDED);
    hasLock = (await tx.query(lock, [...row.values, own?.timeout])).length === 1;
    if (hasLock) return body(tx);
    const [receipt] = await tx.query(table.READ, row.values.slice(0, 3));
    if (!receipt) throw (await isSealed()) ? new Error(ENDED) : new FencedError();
    return { status: receipt.status, headers: JSON.parse(receipt.headers), body: receipt.body };
  };
  for (let tries = 1; ; tries++) {
    try {
      return await db.transaction(options, attempt);
    } catch (error) {
      if (hasLock || tries === LOCK_TRIES) throw error;
      const code = sqlStateOf(error);
      if (code === LOCK_NOT_AVAILABLE) await db.query(table.TERMINATE, [row.label]);
      else if (code !== SERIALIZATION_FAILURE) throw error;
    }
  }
}

async function complete(claim: Grant, receipt: Envelope, warn: Log): Promise<void> {
  const outcome = encodeOutcome(receipt.status, "size-exceeded");
  await claim.complete(receipt.body.length > MAX_BODY_BYTES ? outcome : receipt).catch((error) => {
    if (!isEnvelopeRefused(error)) throw error;
    warn(ENVELOPE_REFUSED, { error });
    return claim.complete(outcome);
  });
}
