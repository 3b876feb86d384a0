// The transport of Node.js. Unlike `fetch` it knows whether a request has left the process, and takes certificates.

import type { Agent, ClientRequest, ClientRequestArgs } from "node:http";
import type { Socket } from "node:net";
import { IS_NODE, requiredBuiltin } from "../platform/builtins.js";
import { now } from "../platform/clock.js";
import { afterLimit } from "../platform/timers.js";
import { CERTIFICATE_REFUSED, connectionFailure, type SendFailure, timeoutFailure } from "./errors.js";
import type { Settings } from "./options.js";
import { Session, type SessionHost } from "./session.js";
import { tlsConnector } from "./tls.js";
import {
  type FateOfLook,
  IDLE_MS,
  MAX_RESPONSE_BYTES,
  type Transport,
  type WireRequest,
  type WireResponse,
} from "./transport.js";

/** The period of TCP keepalive. A balancer may silently forget a connection long before it is closed as idle. */
const KEEPALIVE_MS = 5000;
/** Addresses that are kept in parsed form. A topology may name new ones for ever. */
const MAX_ADDRESSES = 256;
const NOT_ENCRYPTED = "node:http has replaced the TLS connection by a plain one: pass a fetch with TLS in place of tls";

interface Address {
  host: string;
  port: number;
  authority: string;
  /** The pool for calls that began with the connection of a look. */
  renewed?: Agent;
  /** Has the connection of the last look that has replaced no other. An agent cannot pass one on to another agent. */
  joined?: Agent;
}

export class NodeTransport implements Transport {
  readonly #http = requiredBuiltin("node:http", "tls");
  readonly #connectedAt = new WeakMap<object, number>();
  readonly #answeredAt = new WeakMap<object, number>();
  /** For connections whose last answer was to a question. A node whose disk hangs still gives those. */
  readonly #askedNode = new WeakMap<object, string>();
  readonly #addresses = new Map<string, Address>();
  readonly #sessions = new Set<Session>();
  readonly #connect: (address: ClientRequestArgs) => Socket;
  readonly #usesTls: boolean;
  readonly #newAgent: () => Agent;
  readonly #looking = new Set<Agent>();
  readonly #prompt: Agent;
  readonly #waiting: Agent;
  readonly #questions: Agent;

  constructor({ tls, connections, connectTimeoutMs }: Settings) {
    const net = requiredBuiltin("node:net", "tls");
    const connect = tls ? tlsConnector(tls) : (host: string, port: number) => net.connect({ host, port });
    const createConnection = ({ host, port }: ClientRequestArgs): Socket => {
      const socket = connect(String(host), Number(port)).setNoDelay(true).setKeepAlive(true, KEEPALIVE_MS);
      // A node may refuse a request that is still being written. The error then comes after the call has ended.
      socket.on("error", () => {});
      const giveUp = () => socket.destroy(new Error(`no connection in ${connectTimeoutMs} ms`));
      const cancel = afterLimit(connectTimeoutMs, giveUp, { keepsAlive: false });
      socket.once("close", cancel).once(tls ? "secureConnect" : "connect", () => {
        cancel();
        this.#connectedAt.set(socket, now());
      });
      return socket;
    };
    this.#connect = createConnection;
    this.#usesTls = tls !== undefined;
    const sizes = { maxSockets: connections, maxFreeSockets: connections };
    const options = { ...sizes, keepAlive: true, keepAliveMsecs: KEEPALIVE_MS, timeout: IDLE_MS };
    this.#newAgent = () => Object.assign(new this.#http.Agent(options), { createConnection });
    this.#prompt = this.#newAgent();
    this.#questions = this.#newAgent();
    this.#waiting = this.#newAgent();
  }

  send(wire: WireRequest): Promise<WireResponse | SendFailure> {
    if (wire.isLook) return this.#look(wire);
    const { host, port, joined, renewed: prompt = this.#prompt } = this.#addressOf(wire.origin);
    if (joined && !wire.mayWait && hasIdle(joined, host, port)) return this.#exchange(wire, joined);
    if (wire.isQuestion && isFull(prompt, host, port)) return this.#exchange(wire, this.#questions);
    return this.#exchange(wire, wire.mayWait ? this.#waiting : prompt);
  }

  /** The upgrade goes through `node:http`, so that mocks see it. It has a connection of its own. */
  openSession(
    headers: Record<string, string>,
    user: Omit<SessionHost, "isConnected" | "onTimeout" | "onClose">,
  ): Session {
    const { host, port, authority } = this.#addressOf(user.origin);
    let socket: Socket | undefined;
    const createConnection = (address: ClientRequestArgs) => {
      socket = this.#connect(address).unref();
      return socket;
    };
    const request = this.#http.request({
      agent: Object.assign(new this.#http.Agent(), { createConnection }),
      host,
      port,
      path: "/v1/session",
      headers: { host: authority, connection: "upgrade", upgrade: "holdfast-session", ...headers },
    });
    const session: Session = new Session(request, {
      ...user,
      // A mock opens no connection, and would refuse every further upgrade too.
      isConnected: () => !socket || this.#connectedAt.has(socket),
      onTimeout: (sentAt) => this.#closeIdle(user.origin, sentAt),
      onClose: () => this.#sessions.delete(session),
    });
    this.#sessions.add(session);
    this.#write(request, undefined);
    return session;
  }

  /** Retires the sessions whose access token was replaced. */
  checkTokens(): void {
    for (const session of [...this.#sessions]) session.mayTakeCalls();
  }

  close(): void {
    for (const session of this.#sessions) session.close();
    for (const agent of [...this.#pools, ...this.#looking]) agent.destroy();
  }

  get #pools(): Agent[] {
    const ofLooks = [...this.#addresses.values()].flatMap(({ renewed, joined }) =>
      [renewed ?? [], joined ?? []].flat(),
    );
    return [this.#prompt, this.#waiting, this.#questions, ...ofLooks];
  }

  /** An agent of its own has no connection yet. */
  async #look(wire: WireRequest): Promise<WireResponse | SendFailure> {
    const agent = this.#newAgent();
    this.#looking.add(agent);
    const result = await this.#exchange(wire, agent);
    this.#looking.delete(agent);
    if (!("status" in result)) return result;
    const endLook = (fate: FateOfLook) => {
      if (fate === "closes") agent.destroy();
      else if (fate === "joins") this.#join(wire.origin, agent);
      else this.#renew(wire.origin, agent);
    };
    return { ...result, endLook };
  }

  #join(origin: string, agent: Agent): void {
    const address = this.#addressOf(origin);
    if (address.joined) retire(address.joined);
    address.joined = agent;
  }

  /** Behind a balancer, only the connection of `agent` is known to lead to a healthy node. Calls in flight keep theirs. */
  #renew(origin: string, agent: Agent): void {
    const address = this.#addressOf(origin);
    for (const pool of this.#pools) {
      for (const socket of [...(pool.freeSockets[nameOf(pool, address.host, address.port)] ?? [])]) socket.destroy();
    }
    for (const older of [address.renewed, address.joined]) if (older) retire(older);
    address.renewed = agent;
    for (const session of [...this.#sessions]) if (session.origin === origin) session.retire();
  }

  #exchange(wire: WireRequest, agent: Agent): Promise<WireResponse | SendFailure> {
    const { origin, path, headers, body, limitMs, isQuestion, isBackground, signal } = wire;
    const { host, port, authority } = this.#addressOf(origin);
    return new Promise((resolve) => {
      const request = this.#http.request({
        agent,
        host,
        port,
        method: body === undefined ? "GET" : "POST",
        path,
        headers: { host: authority, ...headers },
      });
      const wasSent = () => request.socket !== null && this.#connectedAt.has(request.socket);
      const finish = (result: WireResponse | SendFailure) => {
        cancelTimer();
        signal?.removeEventListener("abort", expire);
        resolve(result);
      };
      const fail = (error: NodeJS.ErrnoException) => {
        finish(failureOf(origin, error, wasSent()));
        request.destroy();
      };
      const expire = () => {
        finish(timeoutFailure(origin, limitMs, !wasSent()));
        request.destroy();
      };
      const began = now();
      let assignedAt = began;
      request.on("socket", (socket) => {
        assignedAt = now();
        // The socket of a mock may lack the method. An agent reverses this when it uses the connection again.
        if (isBackground) socket.unref?.();
      });
      const onLimit = () => {
        if (wasSent()) this.#closeIdle(origin, began);
        expire();
      };
      const cancelTimer = afterLimit(limitMs, onLimit, { keepsAlive: !isBackground });
      signal?.addEventListener("abort", expire);
      request.on("error", fail).on("response", (response) => {
        this.#answeredAt.set(response.socket, now());
        if (isQuestion) this.#askedNode.set(response.socket, origin);
        else this.#askedNode.delete(response.socket);
        const sentAt = Math.max(assignedAt, this.#connectedAt.get(response.socket) ?? began);
        const chunks: Buffer[] = [];
        let bytes = 0;
        response.on("error", fail).on("data", (chunk: Buffer) => {
          chunks.push(chunk);
          bytes += chunk.length;
          if (bytes > MAX_RESPONSE_BYTES)
            fail(new RangeError(`the response has more than ${MAX_RESPONSE_BYTES} bytes`));
        });
        response.on("end", () => {
          const header = (name: string) => response.headers[name]?.toString();
          finish({ status: response.statusCode ?? 0, header, text: Buffer.concat(chunks).toString(), sentAt });
        });
      });
      this.#write(request, body);
    });
  }

  /**
   * TLS comes from the connections that the agents are given. Another runtime, or a library that replaces every agent
   * for a proxy, may ignore those. The token would then leave in plain text, so the socket is checked first.
   */
  #write(request: ClientRequest, body: string | undefined): void {
    if (!this.#usesTls) return void request.end(body);
    request.once("socket", (socket: Socket & { encrypted?: boolean; _handle?: unknown }) => {
      // The socket of a mock has no handle. It sends nothing, or passes the request on to a connection of the agent.
      const isSafe = socket.encrypted || (IS_NODE && !socket._handle);
      // Deno loses some requests that are ended within this event.
      if (isSafe) void Promise.resolve().then(() => request.end(body));
      else request.destroy(Object.assign(new Error(NOT_ENCRYPTED), { code: "ERR_NOT_ENCRYPTED" }));
    });
  }

  #addressOf(origin: string): Address {
    const known = this.#addresses.get(origin);
    if (known) return known;
    const url = new URL(origin);
    const port = Number(url.port || (url.protocol === "https:" ? 443 : 80));
    const address = { host: url.hostname.replace(/^\[|\]$/g, ""), port, authority: url.host };
    if (this.#addresses.size >= MAX_ADDRESSES) this.#addresses.clear();
    this.#addresses.set(origin, address);
    return address;
  }

  /**
   * Closes what was idle during a send that timed out. A load balancer may give a new connection another node, and a
   * NAT that has forgotten this connection has forgotten those to the other nodes too.
   */
  #closeIdle(origin: string, since: number): void {
    for (const session of this.#sessions) session.retireIfSilent(since);
    for (const agent of this.#pools) {
      for (const socket of Object.values(agent.freeSockets).flatMap((sockets) => sockets ?? [])) {
        if ((this.#answeredAt.get(socket) ?? since) <= since || this.#askedNode.get(socket) === origin)
          socket.destroy();
      }
    }
  }
}

/** Questions share the connections of calls while they need not wait for one, or each would cost a handshake. */
function isFull(agent: Agent, host: string, port: number): boolean {
  return (agent.sockets[nameOf(agent, host, port)]?.length ?? 0) >= agent.maxSockets;
}

function hasIdle(agent: Agent, host: string, port: number): boolean {
  return agent.freeSockets[nameOf(agent, host, port)]?.some((socket) => !socket.destroyed) ?? false;
}

/** Closes each connection as soon as it has no call. */
function retire(agent: Agent): void {
  agent.maxFreeSockets = 0;
  for (const socket of Object.values(agent.freeSockets).flat()) socket?.destroy();
}

function nameOf(agent: Agent, host: string, port: number): string {
  return (agent as Agent & { getName(address: ClientRequestArgs): string }).getName({ host, port });
}

function failureOf(origin: string, error: NodeJS.ErrnoException, wasSent: boolean): SendFailure {
  const message = `${origin}: ${error.message.trim() || error.code}`;
  if (CERTIFICATE_REFUSED.test(error.code ?? "")) {
    const refusal = `the node refuses the client certificate, or there is none (${message})`;
    return connectionFailure("unauthenticated", true, refusal, error);
  }
  return connectionFailure(wasSent ? "connection-lost" : "unreachable", !wasSent, message, error);
}
