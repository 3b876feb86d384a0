// SHA-256 (FIPS 180-4). WebCrypto is asynchronous, cannot hash a stream and is absent from pages without TLS, so
// runtimes without `node:crypto` use the implementation here.

import { builtin, IS_NODE } from "./builtins.js";
import { hex, toBytes } from "./bytes.js";

/** A digest in progress. `digest` ends it. */
export interface Hash {
  update(data: Uint8Array): unknown;
  digest(): Uint8Array;
}

const nodeCrypto = builtin("node:crypto");

export function createSha256(): Hash {
  return nodeCrypto?.createHash("sha256") ?? new PortableSha256();
}

/** The digest of all parts together. Text counts as its UTF-8. */
export function sha256(...parts: (string | Uint8Array)[]): Uint8Array {
  // Each call hashes its key. A `Hash` is a native object, and costs several times as much as the digest itself.
  if (parts.length === 1 && IS_NODE && nodeCrypto?.hash) return nodeCrypto.hash("sha256", parts[0] ?? "", "buffer");
  const hash = createSha256();
  for (const part of parts) hash.update(toBytes(part));
  return hash.digest();
}

/** The digest in hex. Node.js returns a text faster than a buffer, which counts with a digest for each header. */
export function sha256Hex(data: string | Uint8Array): string {
  return IS_NODE && nodeCrypto?.hash ? nodeCrypto.hash("sha256", data, "hex") : hex(sha256(data));
}

/** The HMAC (RFC 2104) of all parts together. */
export function hmacSha256(secret: Uint8Array, ...parts: Uint8Array[]): Uint8Array {
  const block = new Uint8Array(BLOCK_BYTES);
  block.set(secret.length > BLOCK_BYTES ? sha256(secret) : secret);
  const padded = (pad: number) => block.map((byte) => byte ^ pad);
  return sha256(padded(0x5c), sha256(padded(0x36), ...parts));
}

const BLOCK_BYTES = 64;
const INITIAL = [0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19];
/** The first 32 bits of the fractional parts of the cube roots of the first 64 primes (section 4.2.2). */
const ROUND_CONSTANTS = Array.from({ length: 310 }, (_, index) => index + 2)
  .filter((number, _, all) => all.every((divisor) => divisor >= number || number % divisor !== 0))
  .map((prime) => ((Math.cbrt(prime) % 1) * 2 ** 32) | 0);

type Words = [number, number, number, number, number, number, number, number];

const rotate = (word: number, bits: number) => (word >>> bits) | (word << (32 - bits));

export class PortableSha256 implements Hash {
  #state = [...INITIAL] as Words;
  /** The current block, followed by the rest of its message schedule. */
  readonly #schedule = new DataView(new ArrayBuffer(4 * BLOCK_BYTES));
  #length = 0;

  update(data: Uint8Array): void {
    for (const byte of data) {
      this.#schedule.setUint8(this.#length++ % BLOCK_BYTES, byte);
      if (this.#length % BLOCK_BYTES === 0) this.#compress();
    }
  }

  digest(): Uint8Array {
    const padding = new Uint8Array(BLOCK_BYTES - ((this.#length + 8) % BLOCK_BYTES) + 8);
    padding[0] = 0x80;
    new DataView(padding.buffer).setBigUint64(padding.length - 8, BigInt(this.#length) * 8n);
    this.update(padding);
    const digest = new DataView(new ArrayBuffer(32));
    for (const [index, word] of this.#state.entries()) digest.setInt32(4 * index, word);
    return new Uint8Array(digest.buffer);
  }

  #compress(): void {
    const word = (index: number) => this.#schedule.getInt32(4 * index);
    let [a, b, c, d, e, f, g, h] = this.#state;
    for (const [round, constant] of ROUND_CONSTANTS.entries()) {
      if (round >= 16) {
        const [x, y] = [word(round - 15), word(round - 2)];
        const mixed = (rotate(x, 7) ^ rotate(x, 18) ^ (x >>> 3)) + (rotate(y, 17) ^ rotate(y, 19) ^ (y >>> 10));
        this.#schedule.setInt32(4 * round, (mixed + word(round - 16) + word(round - 7)) | 0);
      }
      const first = h + (rotate(e, 6) ^ rotate(e, 11) ^ rotate(e, 25)) + ((e & f) ^ (~e & g)) + constant + word(round);
      const second = (rotate(a, 2) ^ rotate(a, 13) ^ rotate(a, 22)) + ((a & b) ^ (a & c) ^ (b & c));
      [a, b, c, d, e, f, g, h] = [(first + second) | 0, a, b, c, (d + first) | 0, e, f, g];
    }
    this.#state = [a, b, c, d, e, f, g, h].map((value, index) => (value + (this.#state[index] ?? 0)) | 0) as Words;
  }
}
