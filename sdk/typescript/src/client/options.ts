// Options of a client, with their defaults and bounds.

import type { Log } from "../log.js";
import { checkAtLeast, type RetryOptions, type RetrySettings, retrySettings } from "../retry.js";

/** PEM files for TLS, in Node.js, Bun and Deno. New connections use changed files after a second. */
export interface TlsOptions {
  /** The CAs that sign the certificates of nodes. Default: those that Node.js trusts. */
  caFile?: string | undefined;
  /** A client certificate. */
  certificateFile?: string | undefined;
  /** Its private key. Default: `certificateFile`. */
  keyFile?: string | undefined;
  /** The name that every node's certificate must have. Default: the host of each address. */
  serverName?: string | undefined;
}

/** Options of a {@link Client}. Only `nodes` is required. */
export interface ClientOptions extends RetryOptions {
  /** Nodes of the region, as `HOST:PORT`, `http://HOST:PORT` or `https://HOST:PORT`. */
  nodes: readonly string[];
  /** Nodes of other regions, called when those of the own region have failed. */
  elsewhere?: readonly string[] | undefined;
  /** The tenant of jobs, middleware and workers that name none. Default: `default`. */
  defaultTenant?: string | undefined;
  /** Whether calls also go to the nodes that the region names, once they respond. Default: true. */
  discover?: boolean | undefined;
  /** With it, or with one `https://` address, all connections use TLS. */
  tls?: TlsOptions | undefined;
  /** The access token. {@link Client.replaceToken} changes it. */
  token?: string | undefined;
  /** A file with the access token, in Node.js. A change is used within a second. */
  tokenFile?: string | undefined;
  /** Limit of a call with all its resends, plus the wait that it requests. Default: 15,000. */
  deadlineMs?: number | undefined;
  /** Limit of one send before the next node is tried. Default: 3,000. */
  attemptTimeoutMs?: number | undefined;
  /** Limit for opening a connection, in Node.js. Default: 2,000. */
  connectTimeoutMs?: number | undefined;
  /**
   * Single requests in flight on a node, also over `fetch`. Calls that wait for another attempt have as many again.
   * Default: 256.
   */
  connections?: number | undefined;
  /** The client's name in the store's metrics, such as `acme-pay/2.3.1`. */
  clientVersion?: string | undefined;
  /** Sends the calls, without sessions. Default: `node:http` in Node.js, the global `fetch` in other runtimes. */
  fetch?: typeof fetch | undefined;
  /** Receives errors of sagas, middleware and recovery. Default: `console.error`. */
  log?: Log | undefined;
}

export interface Settings extends RetrySettings {
  scheme: "http" | "https";
  nodes: string[];
  elsewhere: string[];
  discover: boolean;
  tls: TlsOptions | undefined;
  deadlineMs: number;
  attemptTimeoutMs: number;
  connectTimeoutMs: number;
  connections: number;
}

/** Validates options and fills in the defaults. */
export function settingsOf(options: ClientOptions): Settings {
  const { nodes, elsewhere = [], discover = true } = options;
  const { deadlineMs = 15_000, attemptTimeoutMs = 3000, connectTimeoutMs = 2000, connections = 256 } = options;
  if (!Array.isArray(nodes) || nodes.length === 0) {
    throw new TypeError('nodes has no address: pass a list such as ["127.0.0.1:7400"]');
  }
  if (options.tls && options.fetch) throw new TypeError("both tls and fetch are set: configure TLS in that fetch");
  const limits = { deadlineMs, attemptTimeoutMs, connectTimeoutMs, connections };
  checkAtLeast(1, limits);
  const usesTls = options.tls !== undefined || [...nodes, ...elsewhere].some((address) => /^https:/i.test(address));
  const scheme = usesTls ? "https" : "http";
  const origin = (address: string) => {
    const parsed = originOf(address, scheme);
    if (parsed) return parsed;
    throw new TypeError(`${address} is not an address of a node: write HOST:PORT or ${scheme}://HOST:PORT`);
  };
  const addresses = { nodes: nodes.map(origin), elsewhere: elsewhere.map(origin) };
  const tls = usesTls ? (options.tls ?? {}) : undefined;
  return { ...retrySettings(options), ...limits, ...addresses, scheme, discover, tls };
}

/** Normalizes an address to `SCHEME://HOST:PORT`; `undefined` if it is invalid or has another scheme. */
export function originOf(address: string, scheme: string): string | undefined {
  try {
    const url = new URL(address.includes("://") ? address : `${scheme}://${address}`);
    return url.protocol === `${scheme}:` && url.href === `${url.origin}/` ? url.origin : undefined;
  } catch {
    return undefined;
  }
}
