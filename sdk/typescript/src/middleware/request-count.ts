// Counts one request for the traffic reports: its arrival, its first verdict, and whether it repeats one without a key.

import type { FoundKey } from "../http/admission.js";
import { productOf, valuesOf } from "../http/headers.js";
import type { Rules } from "../http/rules.js";
import { isChildKey } from "../keys.js";
import { hex, utf8 } from "../platform/bytes.js";
import { now } from "../platform/clock.js";
import { createSha256 } from "../platform/sha256.js";
import { type Source, sourceOf } from "../traffic/counts.js";
import type { TrafficReporter } from "../traffic/reporter.js";
import type { Exchange } from "./exchange.js";
import type { Verdict } from "./options.js";

/** The verdicts of requests that reach the application without a grant, besides all of the stage `observe`. */
const UNPROTECTED = ["passed", "no-key", "unprotected"];

interface Counted {
  exchange: Exchange<unknown>;
  endpoint: string;
  rules: Rules;
}

export class RequestCount {
  readonly #reporter: TrafficReporter;
  readonly #source: Source;
  readonly #isObserved: boolean;
  #hasVerdict = false;

  constructor(reporter: TrafficReporter, { exchange, endpoint, rules }: Counted, tenant: string, found: FoundKey) {
    this.#reporter = reporter;
    this.#source = sourceOf(tenant, endpoint, productOf(exchange.headers, rules.clientHeader));
    this.#isObserved = rules.stage === "observe";
    if (found) reporter.counts.addRequest(this.#source, "key" in found && isChildKey(found.key) ? "child" : "other");
    else {
      reporter.counts.addRequest(this.#source, "none");
      this.#compare(exchange, tenant);
    }
  }

  /** `passed`: the stage is `off`, or the method is not protected. `completedAt` is that of a replayed response. */
  addVerdict(verdict: Verdict | "passed", completedAt?: Date): void {
    if (this.#hasVerdict && verdict !== "failed-late") return;
    this.#hasVerdict = true;
    const isUnprotected = (this.#isObserved && verdict !== "signature-invalid") || UNPROTECTED.includes(verdict);
    const replayAgeMs = completedAt && Date.now() - completedAt.getTime();
    this.#reporter.counts.addVerdict(this.#source, verdict, isUnprotected, replayAgeMs);
  }

  #compare(exchange: Exchange<unknown>, tenant: string): void {
    if (!exchange.watchBody) return;
    const { counts, recent } = this.#reporter;
    const { method, target, headers } = exchange;
    const credentials = [valuesOf(headers, "authorization"), valuesOf(headers, "cookie")];
    const hash = createSha256();
    hash.update(utf8(JSON.stringify([tenant, method, target, credentials])));
    exchange.watchBody(
      (chunk) => hash.update(chunk),
      () => counts.addComparison(this.#source, recent.add(hex(hash.digest()), now())),
    );
  }
}
