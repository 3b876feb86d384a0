"""Only additions to generated messages pass the comparison of the Rust crates."""

import unittest

from semver import breaks

REPORT = """
--- failure enum_variant_added: enum variant added on exhaustive enum ---

Description:
A publicly-visible enum without #[non_exhaustive] has a new variant.

Failed in:
  variant Call:Peek in target/debug/build/holdfast-client-1/out/holdfast.v1.rs:632
  variant Transport:Unary in sdk/rust/src/client.rs:129

--- failure struct_missing: pub struct removed or renamed ---

Failed in:
  struct Replay, previously in file target/debug/build/holdfast-client-1/out/holdfast.v1.rs:7
"""


class SemverTest(unittest.TestCase):
    def test_a_new_variant_of_ours_and_a_removed_message_are_breaks(self) -> None:
        self.assertEqual([line.split()[2] for line in breaks(REPORT)], ["Transport:Unary", "Replay,"])
