// A job has no contract, so its grants show whether its endpoint is `local`.

import assert from "node:assert/strict";
import { test } from "node:test";
import { LocalEndpoints } from "../src/client/local-endpoints.js";

test("the last unflagged grant decides", () => {
  const known = new LocalEndpoints();
  const after = (epoch: bigint, possibleDuplicate: boolean) => {
    known.recordGrant("shop", "mail", { fencing: { epoch }, possibleDuplicate });
    assert.equal(known.has("other", "mail"), false);
    return known.has("shop", "mail");
  };
  assert.deepEqual([after(0n, true), after(0n, false), after(2n, false)], [false, true, false]);
});
