//! The fields of etcd's v3 API that the driver uses. A list with at most one element is declared as a single field,
//! which has the same encoding.

use bytes::Bytes;
use prost::Message;

#[derive(Message)]
pub(super) struct StatusResponse {
    #[prost(message, required, tag = 1)]
    pub(super) header: ResponseHeader,
    #[prost(uint64, tag = 4)]
    pub(super) leader: u64,
}

#[derive(Message)]
pub(super) struct ResponseHeader {
    #[prost(uint64, tag = 2)]
    pub(super) member_id: u64,
    #[prost(int64, tag = 3)]
    pub(super) revision: i64,
}

#[derive(Message)]
pub(super) struct TxnRequest {
    #[prost(message, required, tag = 1)]
    pub(super) compare: Compare,
    #[prost(message, required, tag = 2)]
    pub(super) success: RequestOp,
    #[prost(message, optional, tag = 3)]
    pub(super) failure: Option<RequestOp>,
}

#[derive(Message)]
pub(super) struct TxnResponse {
    #[prost(message, required, tag = 1)]
    pub(super) header: ResponseHeader,
    #[prost(bool, tag = 2)]
    pub(super) succeeded: bool,
    #[prost(message, optional, tag = 3)]
    response: Option<ResponseOp>,
}

impl TxnResponse {
    /// The value that the transaction has read.
    pub(super) fn into_value(self) -> Option<Bytes> {
        Some(self.response?.range?.entry?.value)
    }
}

#[derive(Message)]
pub(super) struct Compare {
    #[prost(int32, tag = 2)]
    target: i32,
    #[prost(bytes = "vec", tag = 3)]
    key: Vec<u8>,
    #[prost(int64, required, tag = 6)]
    mod_revision: i64,
}

impl Compare {
    /// Holds if the key was last changed at this revision. An absent key has revision 0.
    pub(super) fn has_revision(key: &[u8], revision: i64) -> Self {
        const TARGET_MOD_REVISION: i32 = 2;
        Self { target: TARGET_MOD_REVISION, key: key.to_vec(), mod_revision: revision }
    }
}

#[derive(Message)]
pub(super) struct RequestOp {
    #[prost(message, optional, tag = 1)]
    range: Option<RangeRequest>,
    #[prost(message, optional, tag = 2)]
    put: Option<PutRequest>,
}

impl RequestOp {
    pub(super) fn get(key: &[u8]) -> Self {
        Self { range: Some(RangeRequest { key: key.to_vec() }), put: None }
    }

    pub(super) fn put(key: &[u8], value: Vec<u8>) -> Self {
        Self { range: None, put: Some(PutRequest { key: key.to_vec(), value }) }
    }
}

#[derive(Message)]
struct RangeRequest {
    #[prost(bytes = "vec", tag = 1)]
    key: Vec<u8>,
}

#[derive(Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = 1)]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = 2)]
    value: Vec<u8>,
}

#[derive(Message)]
struct ResponseOp {
    #[prost(message, optional, tag = 1)]
    range: Option<RangeResponse>,
}

#[derive(Message)]
struct RangeResponse {
    #[prost(message, optional, tag = 2)]
    entry: Option<KeyValue>,
}

#[derive(Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = 5)]
    value: Bytes,
}
