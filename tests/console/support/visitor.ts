// Visits the console over plain HTTP, and reads its pages as text. `fetch` is not used, because it cannot set `Host`.

import assert from "node:assert/strict";
import { Agent, type IncomingHttpHeaders, request } from "node:http";

/** Fields of a form. An array repeats its field. */
export type Fields = Record<string, string | string[]>;
/** Headers of a request. `undefined` omits one that a browser would send. */
export type Headers = Record<string, string | undefined>;
/** The cells of a table's row as text, by the heads of their columns. */
export type Row = Record<string, string>;

/** The pages of the navigation. */
export const PAGES = [
  "",
  "todo",
  "nodes",
  "regions",
  "endpoints",
  "keys",
  "tenants",
  "policies",
  "governance",
  "audit",
];
/** What every form of an action asks for. */
export const SIGNED = { name: "ada", reason: "ticket 812" };

const ENTITIES: Record<string, string> = { "&lt;": "<", "&gt;": ">", "&quot;": '"', "&amp;": "&" };
const decode = (html: string) => html.replace(/&(lt|gt|quot|amp);/g, (entity) => ENTITIES[entity] ?? entity);

/** The text of markup, with one space between blocks. */
function textOf(html: string): string {
  const spaced = html.replace(/<\/?(div|p|h\d|li|td|th|dt|dd|pre)\b[^>]*>/g, " ");
  return decode(spaced.replace(/<[^>]*>/g, ""))
    .replace(/\s+/g, " ")
    .trim();
}

/** The two groups of each match. */
function pairs(html: string, pattern: RegExp): [string, string][] {
  return [...html.matchAll(pattern)].map(([, first = "", second = ""]) => [first, second]);
}

function encode(fields: Fields): string {
  const all = Object.entries(fields).flatMap(([name, value]) => [value].flat().map((one) => [name, one]));
  return new URLSearchParams(all as [string, string][]).toString();
}

/** A response of the console. The patterns rely on the regular markup that the node writes. */
export class Reply {
  constructor(
    readonly url: URL,
    readonly status: number,
    readonly headers: IncomingHttpHeaders,
    readonly html: string,
  ) {}

  get text(): string {
    return textOf(this.html.replace(/^.*<main/s, "<main"));
  }

  /** Fails unless it has this status, and this text. */
  expect(status: number, text?: RegExp): this {
    assert.equal(this.status, status, `${this.url} has status ${this.status}, not ${status}: ${this.text}`);
    if (text) assert.match(this.text, text);
    return this;
  }

  /** The rows of the tables that have a column with this head. */
  rows(head: string): Row[] {
    const cells = (row: string) => pairs(row, /<td[^>]* data-head="([^"]*)"[^>]*>(.*?)<\/td>/gs);
    const rows = (this.html.match(/<tr\b.*?<\/tr>/gs) ?? []).map((row) =>
      Object.fromEntries(cells(row).map(([name, cell]) => [name, textOf(cell)])),
    );
    return rows.filter((row) => head in row);
  }

  /** The terms of its description lists, with their values. */
  get facts(): Row {
    return Object.fromEntries(pairs(this.html, /<dt>(.*?)<\/dt><dd>(.*?)<\/dd>/gs).map((pair) => pair.map(textOf)));
  }

  /** The findings of the page Now, in their order. */
  get findings(): { summary: string; alert: string; runbook: string }[] {
    const items = /<ol class="findings".*?<\/ol>/s.exec(this.html)?.[0].match(/<li\b.*?<\/li>/gs) ?? [];
    return items.map((item) => ({
      summary: textOf(/<h2.*?<\/h2>/s.exec(item)?.[0] ?? ""),
      alert: /\bHoldfast[A-Z]\w+/.exec(item)?.[0] ?? "",
      runbook: /href="\/console\/runbooks\/([^"]*)"/.exec(item)?.[1] ?? "",
    }));
  }

  /** The addresses of the links with this text. */
  links(text: string): string[] {
    const links = pairs(this.html, /<a\b[^>]* href="([^"]*)"[^>]*>(.*?)<\/a>/gs);
    return links.filter(([, name]) => textOf(name) === text).map(([to]) => new URL(decode(to), this.url).href);
  }

  /** The names and values of its inputs of one type. */
  inputs(type: "hidden" | "checkbox"): Record<string, string[]> {
    const found: Record<string, string[]> = {};
    const pattern = new RegExp(`<input type="${type}" name="([^"]*)" value="([^"]*)"`, "g");
    for (const [name, value] of pairs(this.html, pattern)) found[name] = [...(found[name] ?? []), decode(value)];
    return found;
  }
}

/** One operator at one node. Like a browser, it keeps its connections and the cookie of a session. */
export class Visitor {
  cookie: string | undefined;
  readonly #agent = new Agent({ keepAlive: true });

  /** `origin` is the node's address, such as `http://127.0.0.1:7400`. */
  constructor(readonly origin: string) {}

  /** `path` is relative to `/console/`. */
  send(method: string, path: string, headers: Headers = {}, body = ""): Promise<Reply> {
    const url = new URL(path, `${this.origin}/console/`);
    const sent = Object.entries({ cookie: this.cookie, ...headers }).filter(([, value]) => value !== undefined);
    const options = {
      method,
      agent: this.#agent,
      headers: Object.fromEntries(sent),
      signal: AbortSignal.timeout(30_000),
    };
    return new Promise((resolve, reject) => {
      const call = request(url, options, (response) => {
        this.cookie = response.headers["set-cookie"]?.[0]?.split(";")[0] ?? this.cookie;
        const reply = (chunks: Buffer[]) =>
          new Reply(url, response.statusCode ?? 0, response.headers, Buffer.concat(chunks).toString());
        response.toArray().then(reply).then(resolve, reject);
      });
      call.on("error", reject).end(body);
    });
  }

  get(path: string, query: Fields = {}, headers: Headers = {}): Promise<Reply> {
    return this.send("GET", Object.keys(query).length === 0 ? path : `${path}?${encode(query)}`, headers);
  }

  /** A page that has to be there. */
  async page(path: string, query: Fields = {}): Promise<Reply> {
    return (await this.get(path, query)).expect(200);
  }

  post(path: string, fields: Fields, headers: Headers = {}): Promise<Reply> {
    const own = { origin: this.origin, "content-type": "application/x-www-form-urlencoded" };
    return this.send("POST", path, { ...own, ...headers }, encode(fields));
  }

  /** Sends the form of an action with its hidden fields, a name, a reason, and `fields`. */
  submit(form: Reply, fields: Fields = {}, headers: Headers = {}): Promise<Reply> {
    return this.post(form.url.pathname, { ...form.inputs("hidden"), ...SIGNED, ...fields }, headers);
  }

  /** The pages of a list, from `path` along the links named `next`. */
  async walk(path: string, next: string): Promise<Reply[]> {
    const pages: Reply[] = [];
    for (let at: string | undefined = path; at !== undefined; at = pages.at(-1)?.links(next)[0]) {
      assert.ok(pages.length < 100, `the links named ${next} do not end`);
      pages.push(await this.page(at));
    }
    return pages;
  }
}
