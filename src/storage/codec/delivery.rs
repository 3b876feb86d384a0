//! Encodes and decodes the delivery of a webhook that a key keeps.

use bytes::Bytes;
use prost::Message as _;

use crate::base::time::LogTime;
use crate::rules::reservation::delivery::{Keep, KeptDelivery};
use crate::storage::codec::record::{digest_from, digest_to, fingerprint_from, fingerprint_to};
use crate::storage::codec::{CodecError, pb, required};

/// The plain bytes of a delivery.
pub(crate) fn encode(delivery: &pb::Delivery) -> Vec<u8> {
    delivery.encode_to_vec()
}

pub(crate) fn decode(plain: Bytes) -> Result<pb::Delivery, CodecError> {
    pb::Delivery::decode(plain).map_err(|source| CodecError::Message { what: "a delivery", source })
}

pub(crate) fn encoded_len(delivery: &pb::Delivery) -> usize {
    delivery.encoded_len()
}

pub(super) fn delivery_to(delivery: &KeptDelivery) -> pb::KeptDelivery {
    pb::KeptDelivery {
        data: Bytes::from_owner(delivery.data.clone()),
        protected: delivery.is_protected,
        stored_at_unix_ms: delivery.stored_at.unix_ms(),
        since_unix_ms: delivery.since.unix_ms(),
        body_digest: digest_to(&delivery.body),
        acknowledged: delivery.is_acknowledged,
    }
}

pub(super) fn delivery_from(
    delivery: Option<pb::KeptDelivery>,
    what: &'static str,
) -> Result<Option<Box<KeptDelivery>>, CodecError> {
    let Some(delivery) = delivery else { return Ok(None) };
    Ok(Some(Box::new(KeptDelivery {
        data: delivery.data.as_ref().into(),
        is_protected: delivery.protected,
        stored_at: LogTime::from_unix_ms(delivery.stored_at_unix_ms),
        since: LogTime::from_unix_ms(delivery.since_unix_ms),
        body: digest_from(&delivery.body_digest, what)?,
        is_acknowledged: delivery.acknowledged,
    })))
}

pub(super) fn keep_to(Keep { fingerprint, delivery, is_signed }: &Keep) -> pb::Keep {
    pb::Keep {
        fingerprint: Some(fingerprint_to(fingerprint)),
        delivery: Some(delivery_to(delivery)),
        signed: *is_signed,
    }
}

pub(super) fn keep_from(keep: pb::Keep, what: &'static str) -> Result<Keep, CodecError> {
    Ok(Keep {
        fingerprint: fingerprint_from(keep.fingerprint, what)?,
        delivery: *required(delivery_from(keep.delivery, what)?, what, "delivery")?,
        is_signed: keep.signed,
    })
}
