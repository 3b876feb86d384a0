// The exceptions with which the application steers a saga.

import { brand } from "../platform/brand.js";

/** A step cannot be completed now. The key is released, and the next attempt continues with this step. */
export class NotNow extends Error {
  override readonly name = "NotNow";

  /** @param retryAfterMs When the caller should retry. */
  constructor(
    readonly retryAfterMs: number = 1000,
    options?: { cause?: unknown },
  ) {
    super("the step cannot be completed now", options);
  }
}
brand(NotNow, "NotNow");

/** A step is refused for good, and had no effect. Completed steps are undone; from an undo, the compensation fails. */
export class Refused extends Error {
  override readonly name = "Refused";

  /**
   * @param detail For the caller, who gets its first 256 bytes.
   * @param status The status of the response, 400 to 599. Any other counts as 422.
   */
  constructor(
    readonly detail: string,
    readonly status: number = 422,
  ) {
    super(detail);
  }
}
brand(Refused, "Refused");
