// axios with axios-retry: every try of a request has the same key. Use it only for services that honour the key.

import axios from "axios";
import axiosRetry from "axios-retry";
import { newKey } from "holdfast-client/fetch";

export const api = axios.create({ timeout: 10_000 });

// A retry passes this interceptor again, with the headers of the first try, so a key that is there has to stay.
// Within a protected request or job, pass `execution.headersFor(step)` as headers: a random key ends with its attempt.
api.interceptors.request.use((config) => {
  if (["post", "patch"].includes(config.method) && !config.headers.has("Idempotency-Key"))
    config.headers.set("Idempotency-Key", newKey());
  return config;
});

axiosRetry(api, {
  retries: 3,
  retryDelay: axiosRetry.exponentialDelay,
  shouldResetTimeout: true,
  retryCondition(error) {
    if (!error.response) return !axios.isCancel(error);
    const { status, headers } = error.response;
    // A stored failure is final: every retry would get it again.
    if (headers.get("Stripe-Should-Retry") === "false") return false;
    // A 409 with Retry-After says that an earlier try is still running.
    return [408, 429, 500, 502, 503, 504].includes(status) || (status === 409 && headers.has("Retry-After"));
  },
});
