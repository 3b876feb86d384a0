// Calls the bank of docs/guides/tutorial.md.

/** Posts JSON once, and returns the JSON of a success. After an error nobody knows what the bank has done. */
export async function post(path, body) {
  const response = await fetch(`http://127.0.0.1:8082${path}`, {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify(body),
    signal: AbortSignal.timeout(60_000),
  });
  if (!response.ok) throw new Error(`the bank answers ${response.status}`);
  return response.json();
}
