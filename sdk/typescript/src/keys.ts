// Idempotency keys: validation, tagged keys, child keys and partitions. All implementations compute the same results;
// sdk/rust/src/keys.rs has the rules, and sdk/rust/vectors the examples. No clock and no randomness.

import { hex, utf8 } from "./platform/bytes.js";
import { sha256 } from "./platform/sha256.js";

const MAX_KEY_BYTES = 255;
const TAG_PREFIX = "hf1.";
const MAX_UNIX_MS = 2 ** 48 - 1;
const HOME = /^[a-z0-9](?:[a-z0-9-]{0,30}[a-z0-9])?$/;
const UUID_V7 = /^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$/;

/** A text is not a valid idempotency key. The message says what to send instead. */
export class KeyError extends Error {
  override readonly name = "KeyError";
}

/** The parts of a tagged key, `hf1.<home>.<mint epoch>.<uuid>`. */
export interface TaggedKey {
  /** The home that the key belongs to. */
  home: string;
  /** The epoch that its creator knew; 0 for none. */
  mintEpoch: bigint;
  /** A UUID of version 7. */
  uuid: string;
}

/**
 * Validates a key: 1 to 255 visible ASCII characters.
 *
 * @returns The parts of a tagged key, `undefined` for an opaque one.
 * @throws {KeyError}
 */
export function parseKey(key: string): TaggedKey | undefined {
  checkBytes(/^[!-~]*$/.test(key) ? key : Array.from(utf8(key), (byte) => String.fromCharCode(byte)).join(""));
  if (!key.startsWith(TAG_PREFIX)) return undefined;
  const [home, epoch, uuid, ...more] = key.slice(TAG_PREFIX.length).split(".");
  if (home === undefined || epoch === undefined || uuid === undefined || more.length > 0) {
    throw new KeyError(
      "key starts with hf1. but is not hf1.<home>.<mint epoch>.<uuid v7>: mint it with the sdk, or use another prefix",
    );
  }
  checkHome(home);
  if (!/^(?:0|[1-9][0-9]*)$/.test(epoch) || BigInt(epoch) >= 2n ** 64n) {
    throw new KeyError(
      "mint epoch of a tagged key is not a decimal u64 without sign and leading zeros: write 0 if it is unknown",
    );
  }
  if (!UUID_V7.test(uuid)) {
    throw new KeyError("uuid of a tagged key is not a lower-case hyphenated uuid of version 7: mint a new key");
  }
  return { home, mintEpoch: BigInt(epoch), uuid };
}

/**
 * Reads the value of a key's header, one character a byte: a quoted string (RFC 8941) or the bare key.
 *
 * @throws {KeyError}
 */
export function keyFromHeader(value: string): string {
  let [start, end] = [0, value.length];
  while (start < end && " \t".includes(value.charAt(start))) start++;
  while (start < end && " \t".includes(value.charAt(end - 1))) end--;
  let key = value.slice(start, end);
  if (key.length > 2 * MAX_KEY_BYTES + 2) throw tooLong(key);
  if (key.startsWith('"')) {
    if (!/^"(?:[^"\\]|\\["\\])*"$/.test(key)) {
      throw new KeyError(
        'idempotency key header is not a quoted string: close the quote, escape only \\" and \\\\, add nothing after',
      );
    }
    key = key.slice(1, -1).replace(/\\(.)/g, "$1");
  }
  checkBytes(key);
  parseKey(key);
  return key;
}

/** Writes a key as a quoted string. */
export function quoteKey(key: string): string {
  return `"${key.replace(/["\\]/g, "\\$&")}"`;
}

/** Makes the parts of a tagged key from the wall-clock time and 10 random bytes. Its mint epoch is 0. */
export function mintTag(home: string, unixMs: number, random: Uint8Array): TaggedKey {
  checkHome(home);
  if (unixMs > MAX_UNIX_MS) {
    throw new KeyError(`key time ${unixMs} ms is over ${MAX_UNIX_MS}: check the clock that minted it`);
  }
  return { home, mintEpoch: 0n, uuid: uuidV7(unixMs, random) };
}

export function formatTag({ home, mintEpoch, uuid }: TaggedKey): string {
  return `${TAG_PREFIX}${home}.${mintEpoch}.${uuid}`;
}

/** A UUID of version 7 (RFC 9562 section 5.7). Version and variant overwrite 6 bits of the 10 random bytes. */
export function uuidV7(unixMs: number, random: Uint8Array): string {
  const [first = 0, second = 0, third = 0, ...rest] = random.subarray(0, 10);
  const tail = hex(Uint8Array.of(0x70 | (first & 0x0f), second, 0x80 | (third & 0x3f), ...rest));
  return (unixMs.toString(16).padStart(12, "0") + tail).replace(/^(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
}

/**
 * The key for one step of the operation that `parent` names: the same in every retry, process and language. The child
 * of a tagged key has the home and the time of its parent.
 */
export function childKey(parent: string, step: string): string {
  const digest = sha256("holdfast child key v1\0", ...withLength(parent), ...withLength(step));
  const tag = tagOf(parent);
  if (!tag) return `child.${hex(digest)}`;
  const unixMs = Number.parseInt(tag.uuid.slice(0, 13).replace("-", ""), 16);
  return formatTag(mintTag(tag.home, unixMs, digest));
}

/** Whether a key has a form that {@link childKey} returns. */
export function isChildKey(key: string): boolean {
  return /^child\.[0-9a-f]{64}$/.test(key) || tagOf(key)?.mintEpoch === 0n;
}

/** The partition of a tenant's key. The mint epoch of a tagged key takes no part. */
export function partitionOf(tenant: string, key: string, partitions: number): number {
  const tag = tagOf(key);
  const digest = sha256(`${tenant}\0${tag ? `${TAG_PREFIX}${tag.home}.${tag.uuid}` : key}`);
  return digest.subarray(0, 8).reduce((rest, byte) => (rest * 256 + byte) % partitions, 0);
}

/** A key that this version cannot parse counts as opaque: the store decides whether it is valid. */
function tagOf(key: string): TaggedKey | undefined {
  try {
    return key.startsWith(TAG_PREFIX) ? parseKey(key) : undefined;
  } catch {
    return undefined;
  }
}

function withLength(text: string): Uint8Array[] {
  const [bytes, length] = [utf8(text), new Uint8Array(4)];
  new DataView(length.buffer).setUint32(0, bytes.length);
  return [length, bytes];
}

function checkBytes(bytes: string): void {
  if (bytes === "") throw new KeyError(`idempotency key is empty: send 1 to ${MAX_KEY_BYTES} visible ascii characters`);
  if (bytes.length > MAX_KEY_BYTES) throw tooLong(bytes);
  const at = bytes.search(/[^!-~]/);
  if (at < 0) return;
  const byte = bytes.charCodeAt(at).toString(16).padStart(2, "0");
  throw new KeyError(`idempotency key has byte 0x${byte} at ${at}: send visible ascii only (0x21 to 0x7e, no spaces)`);
}

function checkHome(home: string): void {
  if (HOME.test(home)) return;
  throw new KeyError("home of a tagged key is not 1 to 32 of a-z, 0-9 and inner hyphens: use the home's exact name");
}

function tooLong(bytes: string): KeyError {
  return new KeyError(`idempotency key has ${bytes.length} bytes: send at most ${MAX_KEY_BYTES}`);
}
