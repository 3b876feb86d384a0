//! Answers the store's question for one digest of all credentials, which a key has until version 17 of the cluster.

use http::HeaderMap;

use super::call::CallResponse;
use super::error::Error;
use crate::http::sender::joint_digest;
use crate::proto::v1;
use crate::proto::v1::reserve_response::Outcome;
use crate::proto::v1::session_answer::Answer;
use crate::proto::v1::session_call::Call;

/// Returns whether the Reserve has got that digest, and is to be sent again.
pub(super) fn add_digest_if_asked(call: &mut Call, result: &Result<CallResponse, Error>, headers: &HeaderMap) -> bool {
    let Ok(CallResponse { response: Answer::Reserve(response), .. }) = result else { return false };
    let Some(Outcome::OtherCaller(v1::OtherCaller { digest_fields, .. })) = &response.outcome else { return false };
    let Call::Reserve(v1::ReserveRequest { key, sender: Some(sender), .. }) = call else { return false };
    sender.joint_digest = joint_digest(key, headers, digest_fields);
    !digest_fields.is_empty()
}
