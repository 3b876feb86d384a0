// Sends calls through axios-retry and got, set up to retry as their users do.
//
// Each line of the input is a call, and each line of the output the result of one. driver/clients.py has the members.

import { createInterface } from "node:readline";
import { Readable } from "node:stream";

import axios from "axios";
import axiosRetry from "axios-retry";
import got from "got";

function content({ body, chunked }) {
  const bytes = Buffer.from(body);
  return chunked ? Readable.from([bytes.subarray(0, 5), bytes.subarray(5)]) : bytes;
}

const clients = {
  async "axios-retry"(call) {
    const client = axios.create({ proxy: false, responseType: "arraybuffer", timeout: call.timeout_ms });
    axiosRetry(client, {
      retries: call.retries,
      retryDelay: axiosRetry.exponentialDelay,
      shouldResetTimeout: true,
      // By default it never repeats a POST that may have arrived.
      retryCondition: (error) => !error.response || error.response.status >= 500,
    });
    const response = await client.post(call.url, content(call), { headers: call.headers });
    return { status: response.status, headers: { ...response.headers }, body: response.data };
  },

  async got(call) {
    const response = await got.post(call.url, {
      body: content(call),
      headers: call.headers,
      timeout: { request: call.timeout_ms },
      retry: { limit: call.retries, methods: ["POST"], backoffLimit: 300 },
    });
    return { status: response.statusCode, headers: response.headers, body: response.rawBody };
  },
};

async function answer(call) {
  let outcome;
  try {
    const { body, ...head } = await clients[call.client](call);
    outcome = { ...head, body_base64: Buffer.from(body).toString("base64") };
  } catch (error) {
    outcome = { error: String(error) };
  }
  console.log(JSON.stringify({ number: call.number, ...outcome }));
}

for await (const line of createInterface({ input: process.stdin })) {
  void answer(JSON.parse(line));
}
process.exit();
