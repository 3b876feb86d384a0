// ky 2: every try of a request has the same key. Use it only for services that honour the key.

import { newKey } from "holdfast-client/fetch";
import ky, { HTTPError } from "ky";

export const api = ky.create({
  hooks: {
    // A retry has the headers of the first try, so a key that is there has to stay.
    // Within a protected request or job, pass `execution.headersFor(step)` as headers: a random key ends with its attempt.
    beforeRequest: [
      ({ request: { method, headers } }) => {
        if (["POST", "PATCH"].includes(method) && !headers.has("Idempotency-Key"))
          headers.set("Idempotency-Key", newKey());
      },
    ],
  },
  retry: {
    limit: 3,
    methods: ["get", "head", "put", "delete", "post", "patch"],
    retryOnTimeout: true,
    statusCodes: [408, 409, 429, 500, 502, 503, 504],
    afterStatusCodes: [409, 429, 503],
    // A stored failure is final. A 409 with Retry-After says that an earlier try is still running.
    shouldRetry({ error }) {
      if (!(error instanceof HTTPError)) return undefined;
      const { status, headers } = error.response;
      const isFinal = headers.get("Stripe-Should-Retry") === "false" || (status === 409 && !headers.has("Retry-After"));
      return isFinal ? false : undefined;
    },
  },
});
