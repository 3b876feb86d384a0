// The transport of Node.js. Unlike `fetch` it knows whether a request has left the process, and takes certificates.

import type { Agent, ClientRequestArgs } from "node:http";
import type { Socket } from "node:net";
import { requiredBuiltin } from "../platform/builtins.js";
import { now } from "../platform/clock.js";
import { after } from "../platform/timers.js";
import { connectionFailure, type SendFailure } from "./errors.js";
import type { Settings } from "./options.js";
import { tlsConnector } from "./tls.js";
import { MAX_RESPONSE_BYTES, type Transport, type WireRequest, type WireResponse } from "./transport.js";

/** An idle connection is closed before a NAT may forget it, and before a node that has room would close it. */
const IDLE_MS = 30_000;
/** Alerts of a node that refuses the client's certificate. In TLS 1.3 they arrive after the client's handshake. */
const CERTIFICATE_REFUSED = /^ERR_SSL_.*ALERT_(.*CERTIFICATE.*|UNKNOWN_CA|ACCESS_DENIED|DECRYPT_ERROR)$/;
/** Addresses that are kept in parsed form. A topology may name new ones for ever. */
const MAX_ADDRESSES = 256;

interface Address {
  host: string;
  port: number;
  authority: string;
}

export class NodeTransport implements Transport {
  readonly #http = requiredBuiltin("node:http", "tls");
  readonly #connected = new WeakSet<object>();
  readonly #answeredAt = new WeakMap<object, number>();
  /** For connections whose last answer was to a question. A node whose disk hangs still gives those. */
  readonly #askedNode = new WeakMap<object, string>();
  readonly #addresses = new Map<string, Address>();
  readonly #prompt: Agent;
  readonly #waiting: Agent;
  readonly #questions: Agent;

  constructor({ tls, connections, connectTimeoutMs }: Settings) {
    const net = requiredBuiltin("node:net", "tls");
    const connect = tls ? tlsConnector(tls) : (host: string, port: number) => net.connect({ host, port });
    const createConnection = ({ host, port }: ClientRequestArgs): Socket => {
      const socket = connect(String(host), Number(port)).setNoDelay(true);
      // A node may refuse a request that is still being written. The error then comes after the call has ended.
      socket.on("error", () => {});
      const cancel = after(connectTimeoutMs, () =>
        socket.destroy(new Error(`no connection in ${connectTimeoutMs} ms`)),
      );
      socket.once("close", cancel).once(tls ? "secureConnect" : "connect", () => {
        cancel();
        this.#connected.add(socket);
      });
      return socket;
    };
    const options = { keepAlive: true, maxSockets: connections, maxFreeSockets: connections, timeout: IDLE_MS };
    this.#prompt = Object.assign(new this.#http.Agent(options), { createConnection });
    this.#questions = Object.assign(new this.#http.Agent(options), { createConnection });
    this.#waiting = Object.assign(new this.#http.Agent(options), { createConnection });
  }

  send(wire: WireRequest): Promise<WireResponse | SendFailure> {
    const { origin, path, headers, body, limitMs, mayWait, isQuestion, signal } = wire;
    const callAgent = mayWait ? this.#waiting : this.#prompt;
    const { host, port, authority } = this.#addressOf(origin);
    return new Promise((resolve) => {
      const request = this.#http.request({
        agent: isQuestion && this.#isFull(host, port) ? this.#questions : callAgent,
        host,
        port,
        method: body === undefined ? "GET" : "POST",
        path,
        headers: { host: authority, ...headers },
      });
      const wasSent = () => request.socket !== null && this.#connected.has(request.socket);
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
        const message = `${origin} did not respond in ${Math.ceil(limitMs)} ms`;
        finish(connectionFailure("deadline-passed", !wasSent(), message));
        request.destroy();
      };
      const began = now();
      const cancelTimer = after(limitMs, () => {
        if (wasSent()) this.#closeIdle(origin, began);
        expire();
      });
      signal?.addEventListener("abort", expire);
      request.on("error", fail).on("response", (response) => {
        this.#answeredAt.set(response.socket, now());
        if (isQuestion) this.#askedNode.set(response.socket, origin);
        else this.#askedNode.delete(response.socket);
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
          finish({ status: response.statusCode ?? 0, header, text: Buffer.concat(chunks).toString() });
        });
      });
      request.end(body);
    });
  }

  close(): void {
    this.#prompt.destroy();
    this.#waiting.destroy();
    this.#questions.destroy();
  }

  /** Questions share the connections of calls while they need not wait for one, or each would cost a handshake. */
  #isFull(host: string, port: number): boolean {
    const agent = this.#prompt as Agent & { getName(address: ClientRequestArgs): string };
    return (agent.sockets[agent.getName({ host, port })]?.length ?? 0) >= agent.maxSockets;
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
    for (const agent of [this.#prompt, this.#waiting, this.#questions]) {
      for (const socket of Object.values(agent.freeSockets).flatMap((sockets) => sockets ?? [])) {
        if ((this.#answeredAt.get(socket) ?? since) <= since || this.#askedNode.get(socket) === origin)
          socket.destroy();
      }
    }
  }
}

function failureOf(origin: string, error: NodeJS.ErrnoException, wasSent: boolean): SendFailure {
  const message = `${origin}: ${error.message.trim() || error.code}`;
  if (CERTIFICATE_REFUSED.test(error.code ?? "")) {
    const refusal = `the node refuses the client certificate, or there is none (${message})`;
    return connectionFailure("unauthenticated", true, refusal, error);
  }
  return connectionFailure(wasSent ? "connection-lost" : "unreachable", !wasSent, message, error);
}
