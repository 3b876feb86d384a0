//! Parses request bodies without a connection, for fuzz targets.

use holdfast_client::proto::v1;
use prost::Message;
use serde::de::DeserializeOwned;

use super::traffic::TrafficReport;
use super::{extract, requests, session_messages};
use crate::base::clock;
use crate::base::limits::MAX_ENVELOPE_BODY_BYTES;
use crate::serving::api::error::{ApiError, Code};
use crate::serving::api::{decode, traffic};

/// Parses bytes as each call on a key and as a report, in JSON, as a line of a session and as a gRPC message.
/// Returns the codes of the errors.
#[must_use]
pub fn refusals(bytes: &[u8]) -> Vec<Code> {
    fn json<T: DeserializeOwned, C>(bytes: &[u8], call: impl FnOnce(T) -> Result<C, ApiError>) -> Option<Code> {
        extract::parse_object(bytes, false, &mut Vec::new()).and_then(call).err().map(|error| error.code())
    }
    fn grpc<T: Message + Default, C>(bytes: &[u8], call: impl FnOnce(T) -> Result<C, ApiError>) -> Option<Code> {
        // Bytes that are not a protobuf message are rejected before this point.
        T::decode(bytes).ok().and_then(|message| call(message).err()).map(|error| error.code())
    }
    let now = clock::monotonic();
    let refused = [
        json(bytes, |body: requests::ReserveRequest| decode::reserve(body.into_message()?, now)),
        json(bytes, |body: requests::CompleteRequest| decode::complete(body.into_message()?, MAX_ENVELOPE_BODY_BYTES)),
        json(bytes, |body: requests::ReleaseRequest| decode::release(body.into_message()?, MAX_ENVELOPE_BODY_BYTES)),
        json(bytes, |body: requests::ExtendRequest| decode::extend(body.into_message())),
        json(bytes, |body: requests::CheckpointRequest| decode::checkpoint(body.into_message()?)),
        json(bytes, |body: requests::ClaimRequest| decode::claim(body.into_message()?, now)),
        json(bytes, |body: requests::ResolveRequest| decode::resolve(body.into_message()?, MAX_ENVELOPE_BODY_BYTES)),
        grpc(bytes, |message: v1::ReserveRequest| decode::reserve(message, now)),
        grpc(bytes, |message: v1::CompleteRequest| decode::complete(message, MAX_ENVELOPE_BODY_BYTES)),
        grpc(bytes, |message: v1::ReleaseRequest| decode::release(message, MAX_ENVELOPE_BODY_BYTES)),
        grpc(bytes, decode::extend),
        grpc(bytes, decode::checkpoint),
        grpc(bytes, |message: v1::LookupRequest| decode::lookup(&message)),
        grpc(bytes, |message: v1::ClaimRequest| decode::claim(message, now)),
        grpc(bytes, |message: v1::ResolveRequest| decode::resolve(message, MAX_ENVELOPE_BODY_BYTES)),
        session_messages::parse_call(bytes).err().map(|malformed| malformed.error.code()),
        json(bytes, |body: TrafficReport| traffic::parse(body.into_message(), |_| true, |_, _| None)),
        grpc(bytes, |message: v1::ReportTrafficRequest| traffic::parse(message, |_| true, |_, _| None)),
    ];
    refused.into_iter().flatten().collect()
}
