// Bytes as text and back, in every runtime.

/** They are made at their first use. React Native may lack them, and needs none to make a key. */
let encoder: TextEncoder | undefined;
let decoder: TextDecoder | undefined;
const NodeBuffer = globalThis.Buffer as typeof Buffer | undefined;
/** Arguments of one call of `String.fromCharCode`; many more overflow the stack. */
const CHARACTERS_AT_ONCE = 8192;

export const EMPTY: Uint8Array = new Uint8Array(0);

export function utf8(text: string): Uint8Array {
  encoder ??= new TextEncoder();
  return encoder.encode(text);
}

export function fromUtf8(bytes: Uint8Array): string {
  decoder ??= new TextDecoder();
  return decoder.decode(bytes);
}

/** The bytes of a text in which one character is one byte, as in a header. */
export function fromLatin1(text: string): Uint8Array {
  return Uint8Array.from(text, (character) => character.charCodeAt(0));
}

/** Whether a text has no lone surrogate. All of them have the same UTF-8. */
export function isWellFormed(text: string): boolean {
  return !/\p{Surrogate}/u.test(text);
}

/** The longest beginning of a text that has at most `maxBytes` in UTF-8. Lone surrogates become U+FFFD. */
export function cutToBytes(text: string, maxBytes: number): string {
  if (text.length <= maxBytes && /^[ -~]*$/.test(text)) return text;
  encoder ??= new TextEncoder();
  const bytes = new Uint8Array(maxBytes);
  return fromUtf8(bytes.subarray(0, encoder.encodeInto(text, bytes).written));
}

export function toBytes(data: string | Uint8Array | undefined): Uint8Array {
  return typeof data === "string" ? utf8(data) : (data ?? EMPTY);
}

export function hex(bytes: Uint8Array): string {
  let text = "";
  for (const byte of bytes) text += byte.toString(16).padStart(2, "0");
  return text;
}

export function base64(bytes: Uint8Array): string {
  if (NodeBuffer) return NodeBuffer.from(bytes.buffer, bytes.byteOffset, bytes.length).toString("base64");
  let text = "";
  for (let at = 0; at < bytes.length; at += CHARACTERS_AT_ONCE) {
    text += String.fromCharCode(...bytes.subarray(at, at + CHARACTERS_AT_ONCE));
  }
  return btoa(text);
}

export function fromBase64(text: string): Uint8Array {
  if (!NodeBuffer) return fromLatin1(atob(text));
  const bytes = NodeBuffer.from(text, "base64");
  // A small buffer is part of a pool that has other data, so only that is copied.
  return bytes.length === bytes.buffer.byteLength ? new Uint8Array(bytes.buffer) : new Uint8Array(bytes);
}

/** Joins chunks. A single one is returned as it is. */
export function concat(chunks: readonly Uint8Array[]): Uint8Array {
  if (chunks.length <= 1) return chunks[0] ?? EMPTY;
  const whole = new Uint8Array(chunks.reduce((sum, chunk) => sum + chunk.length, 0));
  let at = 0;
  for (const chunk of chunks) {
    whole.set(chunk, at);
    at += chunk.length;
  }
  return whole;
}

export function randomBytes(count: number): Uint8Array {
  return crypto.getRandomValues(new Uint8Array(count));
}
