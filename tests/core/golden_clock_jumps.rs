//! Frozen bytes of what version 13 of a cluster adds for jumps of the clock.

use holdfast::storage::codec::batch::{self, Batch, LogOperation};
use holdfast::storage::codec::{self, pb};

use crate::golden_bytes::frozen;

#[test]
fn a_jump_of_the_clock_keeps_its_bytes() {
    let accept = LogOperation::AcceptClock { up_to_unix_ms: 9_000_000, delays_expiry: true, signature: None };
    let batch = Batch { clock_unix_ms: 0, is_dated: false, operations: vec![accept] };
    frozen("batch-v1-clock-jump", &batch, &batch::encode(&batch), |from| batch::decode(from.to_vec().into()));

    let clock_jumps = vec![pb::ClockJump { skipped_ms: 8_000_000, last_deadline_unix_ms: 7_000 }];
    let state = pb::GroupState { clock_jumps, ..pb::GroupState::default() };
    frozen("state-v1-clock-jump", &state, &codec::encode_message(&state), |from| {
        codec::decode_message("a state", from.to_vec())
    });
}
