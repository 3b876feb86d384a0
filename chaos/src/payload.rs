//! Requests, envelopes and bodies for tests. Each is a function of a number, so a test can compute it again instead of
//! storing it.

use bytes::Bytes;
use holdfast_client::proto::v1 as api;
use rand::Rng as _;
use sha2::{Digest as _, Sha256};

use crate::history::{Envelope, Request};
use crate::rng::SeededRng;

/// The endpoint of test requests, if a test needs no other.
pub const ENDPOINT: &str = "POST /v1/charges";

/// A random UUID, the key that most clients send.
pub fn uuid(random: [u8; 16]) -> String {
    uuid::Builder::from_random_bytes(random).into_uuid().to_string()
}

/// A body of `bytes` pseudo-random bytes, which cannot be compressed.
pub fn body(number: u64, bytes: usize) -> Bytes {
    let mut body = vec![0; bytes];
    SeededRng::new(number).fill_bytes(&mut body);
    body.into()
}

/// An envelope whose status, headers and body follow from the number.
pub fn envelope(number: u64, bytes: usize) -> api::Envelope {
    let header = |name: &str, value: String| api::Header { name: name.to_owned(), value: value.into_bytes().into() };
    let status = match number % 3 {
        0 => 200,
        1 => 201,
        _ => 422,
    };
    api::Envelope {
        status,
        headers: vec![
            header("content-type", "application/octet-stream".to_owned()),
            header("x-number", number.to_string()),
            header("x-number", format!("{number:x}")),
        ],
        body: body(number, bytes),
    }
}

/// A digest of the whole envelope. It includes the lengths of all parts, so equal digests mean equal envelopes.
pub fn digest(envelope: &api::Envelope) -> Envelope {
    let mut hash = Sha256::new();
    let mut part = |bytes: &[u8]| {
        hash.update((bytes.len() as u64).to_be_bytes());
        hash.update(bytes);
    };
    part(&envelope.status.to_be_bytes());
    for header in &envelope.headers {
        part(header.name.as_bytes());
        part(&header.value);
    }
    part(&envelope.body);
    Envelope(hash.finalize().into())
}

/// The fingerprint of a request, as a digest that the caller computes.
pub fn fingerprint(request: Request) -> api::Fingerprint {
    let digest = Sha256::digest(request.0.to_be_bytes());
    api::Fingerprint { kind: Some(api::fingerprint::Kind::Digest(Bytes::copy_from_slice(&digest))) }
}
