// Refuses what the work of a receipt writes beside its transaction, through the same pool or client of Prisma.
// Neither reports a statement before it is sent, so one method of each is wrapped.

import type { AsyncLocalStorage } from "node:async_hooks";
import type { Pool, PoolClient } from "pg";
import { builtin } from "./platform/builtins.js";

const WRITE = /^\s*(?:with\b.*[()]\s*)?(?:insert\s+into|update|delete\s+from|merge\s+into|truncate)\s/is;
const ROLLBACK = /^\s*(?:rollback|abort)\b(?!.*\bto\b)/is;
const PRISMA_WRITE = /^(?:create|update|upsert|delete)/;

/** The work of one transaction. */
export interface Guard {
  /** The pool, or the client of Prisma without its extensions. */
  database: object;
  /** Its connection, or its id in Prisma. */
  transaction: unknown;
}

/** These are private in Prisma. A version without them is not guarded. */
interface PrismaInternals {
  _originalClient?: { _executeRequest?(request: PrismaRequest): Promise<unknown> };
  _createPrismaPromise?(send: (transaction?: { id: unknown }) => Promise<unknown>): Promise<unknown>;
}

interface PrismaRequest {
  action: string;
  args?: { sql?: unknown } | unknown[];
  transaction?: { id: unknown };
}

const wrapped = new WeakSet<object>();
let storage: AsyncLocalStorage<{ guard: Guard | undefined }> | undefined;

/** Applies a guard, or none, to all that `work` starts, until it ends. */
export async function withGuard<T>(guard: Guard | undefined, work: () => Promise<T>): Promise<T> {
  const hooks = builtin("node:async_hooks");
  if (!hooks) return work();
  storage ??= new hooks.AsyncLocalStorage();
  const scope = { guard };
  try {
    return await storage.run(scope, work);
  } finally {
    scope.guard = undefined;
  }
}

export function guardOfPool(pool: Pool, connection: PoolClient): Guard {
  if (!wrapped.has(pool)) {
    wrapQuery(pool, pool);
    pool.on("acquire", (acquired) => wrapQuery(pool, acquired));
  }
  return { database: pool, transaction: connection };
}

export async function guardOfPrisma(tx: object): Promise<Guard | undefined> {
  const internals = tx as PrismaInternals;
  const client = internals._originalClient;
  const execute = client?._executeRequest;
  const transaction = await internals._createPrismaPromise?.(async (own) => own?.id);
  if (!client || !execute || transaction === undefined) return undefined;
  if (!wrapped.has(client)) {
    wrapped.add(client);
    client._executeRequest = function (request) {
      const guard = currentGuard(client);
      const refusal = guard && checkRequest(guard, request);
      return refusal ? Promise.reject(refusal) : execute.call(this, request);
    };
  }
  return { database: client, transaction };
}

function refuseWrite(): Error {
  return new Error("the work writes beside its transaction, where no receipt covers it: write with its argument");
}

function checkRequest(guard: Guard, { action, args, transaction }: PrismaRequest): Error | undefined {
  const statement = String(Array.isArray(args) ? args[0] : args?.sql);
  if (transaction?.id === guard.transaction) {
    return ROLLBACK.test(statement) ? new Error("the work must not roll back its transaction: throw") : undefined;
  }
  return PRISMA_WRITE.test(action) || WRITE.test(statement) ? refuseWrite() : undefined;
}

function wrapQuery(pool: Pool, target: Pool | PoolClient): void {
  if (wrapped.has(target)) return;
  wrapped.add(target);
  const send = target.query;
  const query = (...args: unknown[]) => {
    const guard = currentGuard(pool);
    const isBeside = guard && guard.transaction !== target && WRITE.test(statementOf(args));
    return isBeside ? Promise.reject(refuseWrite()) : Reflect.apply(send, target, args);
  };
  Object.assign(target, { query });
}

/** Only of a query that returns a promise. The pool sends its own with a callback, in the context of any request. */
function statementOf(args: unknown[]): string {
  const query = args[0] as string | { text?: string; submit?: unknown } | undefined;
  if (typeof args.at(-1) === "function") return "";
  if (typeof query === "string") return query;
  return query?.submit ? "" : (query?.text ?? "");
}

function currentGuard(database: object): Guard | undefined {
  const guard = storage?.getStore()?.guard;
  return guard?.database === database ? guard : undefined;
}
