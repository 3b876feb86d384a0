// The trace context of OpenTelemetry, if the application has registered it. Its instrumentation of `node:http` puts that
// into single requests, but does not see the calls in a session.

type Carrier = Record<string, string>;

interface Registered {
  context?: { active(): unknown };
  propagation?: { inject(context: unknown, carrier: Carrier, setter: { set: typeof Reflect.set }): void };
}

const REGISTERED = Symbol.for("opentelemetry.js.api.1");

export function activeTraceparent(): string | undefined {
  const { context, propagation } = (globalThis as { [REGISTERED]?: Registered })[REGISTERED] ?? {};
  if (!context || !propagation) return undefined;
  const carrier: Carrier = {};
  propagation.inject(context.active(), carrier, { set: Reflect.set });
  return /^[0-9a-f-]{55}$/.test(carrier.traceparent ?? "") ? carrier.traceparent : undefined;
}
