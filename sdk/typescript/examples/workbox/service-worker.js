// A service worker that queues orders until their outcome is known. Bundle it, as every worker that imports Workbox.
// Workbox's own replay drops a request after any response, also after a 503 that has not executed it.

import { isFinal, newKey } from "holdfast-client/fetch";
import { Queue } from "workbox-background-sync";

/** Less than the endpoint's retention: after that the store has forgotten the key, and would execute it as new. */
const MAX_AGE_MS = 23 * 3_600_000;

// Workbox would drop an old order without a word, so `replay` applies the age limit.
const queue = new Queue("orders", { onSync: replay, maxRetentionTime: Number.POSITIVE_INFINITY });

self.addEventListener("fetch", (event) => {
  const { method, url } = event.request;
  if (method === "POST" && new URL(url).pathname === "/v1/charges") event.respondWith(sendOrQueue(event.request));
});

async function sendOrQueue(original) {
  // The key is set before the first send, so the queue stores it with the request.
  const request = new Request(original);
  if (!request.headers.has("idempotency-key")) request.headers.set("idempotency-key", newKey());
  const response = await fetch(request.clone()).catch(() => undefined);
  if (response && (await isFinal(response))) return response;
  await queue.pushRequest({ request });
  return Response.json({ queued: request.headers.get("idempotency-key") }, { status: 202 });
}

async function replay({ queue }) {
  // An order leaves the queue after its send. Taken out before, it would be lost if the browser ended meanwhile.
  for (const { request, timestamp } of await queue.getAll()) {
    const response = Date.now() - timestamp > MAX_AGE_MS ? undefined : await fetch(request);
    // After an error the browser tries again later. The orders behind this one wait.
    if (response && !(await isFinal(response))) throw new Error(`the order stays queued after a ${response.status}`);
    await report(request.headers.get("idempotency-key"), (await mayBePaid(response)) ? "unconfirmed" : response.status);
    await queue.shiftRequest();
  }
}

/** Whether the user has to look the order up, because no further send can show what became of it. */
async function mayBePaid(response) {
  if (!response || response.headers.get("idempotency-outcome") === "unknown") return true;
  return response.status === 409 && (await response.json().catch(() => ({}))).code === "other-caller";
}

/** Tells the pages that are open. Store the result too, if the user has to see it later. */
async function report(key, status) {
  for (const page of await self.clients.matchAll()) page.postMessage({ key, status });
}
