// The clock that grants are timed on. `performance.now()` stands still while the machine is suspended, and a machine
// that slept must not execute a grant that expired meanwhile, so the time of suspends is added to it.

import { builtin, IS_NODE } from "./builtins.js";

/** The clocks that a runtime has, in milliseconds. */
export interface ClockSources {
  /** Never jumps, and may stand still during a suspend. */
  monotonic(): number;
  /** Counts suspend, and jumps when it is set. */
  wall(): number;
  /** Counts suspend and never jumps, but is coarse and slow to read. */
  uptime?: { read(): number; resolutionMs: number } | undefined;
}

/** Smaller differences between the wall clock and the monotonic one are rounding. */
const JUMP_MS = 20;

/**
 * Returns a clock that never goes back and counts suspend. A jump of the wall clock reveals a suspend, and the uptime
 * says how much of it was one. Without an uptime every jump forward counts, which only ends grants early.
 */
export function suspendAwareClock({ monotonic, wall, uptime }: ClockSources): () => number {
  const uptimeOffset = () => (uptime ? uptime.read() - monotonic() : 0);
  let knownWallOffset = wall() - monotonic();
  let knownUptimeOffset = uptimeOffset();
  let suspendedMs = 0;
  return () => {
    // The process may be preempted between two readings, so the offset is known as an interval only.
    const [before, at, after] = [monotonic(), wall(), monotonic()];
    const jump = at - after - knownWallOffset;
    if (jump > JUMP_MS || at - before - knownWallOffset < -JUMP_MS) {
      const offset = uptimeOffset();
      const slept = offset - knownUptimeOffset;
      const error = uptime?.resolutionMs ?? Number.POSITIVE_INFINITY;
      suspendedMs += Math.max(0, Math.min(Math.max(jump, slept - error), slept + error));
      [knownWallOffset, knownUptimeOffset] = [at - after, offset];
    }
    return after + suspendedMs;
  };
}

let clock: (() => number) | undefined;

/** The current reading, in milliseconds. Comparable within one process only. */
export function now(): number {
  clock ??= suspendAwareClock({ monotonic: () => performance.now(), wall: () => Date.now(), uptime: systemUptime() });
  return clock();
}

function systemUptime(): ClockSources["uptime"] {
  const os = IS_NODE ? builtin("node:os") : undefined;
  return os && { read: () => os.uptime() * 1000, resolutionMs: os.platform() === "linux" ? 10 : 1000 };
}
