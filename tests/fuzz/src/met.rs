//! Bytes that a node receives from the network, from any sender.

use holdfast::base::peer_proto::v1::AppendRequest;
use holdfast::consensus::raft::{PeerMessageError, count_append_entries};
use holdfast::serving::api::refusals;
use prost::Message as _;

/// Checks a call about a key, as JSON or as a gRPC message.
///
/// # Panics
/// If the error blames the store, or is indefinite.
pub fn calls(bytes: &[u8]) {
    for code in refusals(bytes) {
        let facts = code.facts();
        assert!(facts.http.is_client_error() && facts.definite, "{code:?} is no answer to bytes that are wrong");
    }
}

/// Checks log entries that another node sends.
///
/// # Panics
/// If invalid ones stop this node's group.
pub fn peers(bytes: &[u8]) {
    let Ok(message) = AppendRequest::decode(bytes) else { return };
    let refused = count_append_entries(message).err();
    assert!(!matches!(refused, Some(PeerMessageError::Stopped(_))), "{refused:?}");
}
