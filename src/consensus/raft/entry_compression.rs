//! Compresses log entries for followers in other regions, where bandwidth is expensive; records and responses are
//! mostly text. Heartbeats and small requests are not compressed: it would take longer than sending them.

use std::mem;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;

use crate::base::limits;
use crate::base::peer_proto::v1::{AppendRequest, Entries};
use crate::consensus::raft::raft_service::PeerMessageError;
use crate::storage::codec;

/// The minimum size of the entries in a request for them to be compressed.
const MIN_COMPRESSED_BYTES: usize = 2 * 1024;
/// zstd's fastest regular level. Higher ones gain little on text.
const LEVEL: i32 = 1;

/// The size of the request's entries, uncompressed.
pub(super) fn entries_bytes(request: &AppendRequest) -> usize {
    request.entries.iter().map(Bytes::len).sum()
}

/// The last entries of a group that were compressed, with the result. Its leader sends the same ones to each follower in
/// other regions, within moments.
#[derive(Default)]
pub(super) struct Compressor(Mutex<(Vec<Bytes>, Bytes)>);

impl Compressor {
    /// Compresses the entries of a request that is large enough.
    pub(super) fn compress_entries(&self, mut request: AppendRequest) -> AppendRequest {
        if entries_bytes(&request) < MIN_COMPRESSED_BYTES {
            return request;
        }
        let last = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = Some(last()).filter(|last| last.0 == request.entries).map(|last| last.1.clone());
        let entries = Entries { entries: mem::take(&mut request.entries) };
        let compress = || zstd::bulk::compress(&codec::encode_message(&entries), LEVEL).map(Bytes::from);
        match known.map_or_else(compress, Ok) {
            Ok(packed) => (request.packed, *last()) = (packed.clone(), (entries.entries, packed)),
            Err(error) => {
                tracing::warn!(%error, "log entries cannot be compressed: they are sent uncompressed");
                request.entries = entries.entries;
            }
        }
        request
    }
}

/// Returns the entries of a request, decompressed.
pub(super) fn decompress_entries(request: &mut AppendRequest) -> Result<Vec<Bytes>, PeerMessageError> {
    if request.packed.is_empty() {
        return Ok(mem::take(&mut request.entries));
    }
    let entries = zstd::bulk::decompress(&request.packed, limits::MAX_PEER_MESSAGE_BYTES)
        .map_err(|error| PeerMessageError::Invalid(format!("its entries cannot be decompressed: {error}")))?;
    Ok(codec::decode_message::<Entries>("a message of compressed entries", entries)?.entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(entries: Vec<Bytes>) -> AppendRequest {
        AppendRequest { partition: 3, entries, ..AppendRequest::default() }
    }

    #[test]
    fn large_requests_are_compressed_and_restored() {
        let entries = vec![Bytes::from("repetitive text; ".repeat(4_000)), Bytes::new(), Bytes::from_static(b"last")];
        let mut packed = Compressor::default().compress_entries(request(entries.clone()));
        assert!(packed.entries.is_empty() && packed.partition == 3);
        assert!(packed.packed.len() < 64_000 / 10, "{} bytes", packed.packed.len());
        assert_eq!(decompress_entries(&mut packed), Ok(entries));
    }

    #[test]
    fn only_the_same_entries_share_their_compressed_bytes() {
        let compressor = Compressor::default();
        let packed = |text: &str| compressor.compress_entries(request(vec![text.repeat(4_000).into()]));
        let [first, again, mut other] = ["a", "a", "b"].map(packed);
        assert_eq!(first.packed.as_ptr(), again.packed.as_ptr());
        assert_eq!(decompress_entries(&mut other), Ok(vec!["b".repeat(4_000).into()]));
    }

    #[test]
    fn small_requests_are_not_compressed() {
        for entries in [vec![], vec![Bytes::from_static(b"a record")]] {
            let mut sent = Compressor::default().compress_entries(request(entries.clone()));
            assert_eq!(sent, request(entries.clone()));
            assert_eq!(decompress_entries(&mut sent), Ok(entries));
        }
    }

    #[test]
    fn what_is_damaged_or_too_large_is_refused() {
        let bomb = zstd::bulk::compress(&vec![0; limits::MAX_PEER_MESSAGE_BYTES + 1], LEVEL).unwrap();
        assert!(bomb.len() < 10_000);
        let text = zstd::bulk::compress(b"no entries", LEVEL).unwrap();
        for packed in [bomb, text, b"not compressed".to_vec()] {
            let refused = decompress_entries(&mut AppendRequest { packed: packed.into(), ..AppendRequest::default() });
            assert!(matches!(refused, Err(PeerMessageError::Invalid(_))), "{refused:?}");
        }
    }
}
