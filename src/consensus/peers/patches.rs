//! Sends the replies to periodic queries between regions as patches: compressed, with the previous reply as the
//! dictionary. Whole replies, which hardly change, would be most of what an idle cluster sends.
//!
//! A patch restores the exact bytes of the reply. So every check sees the whole reply, and a new field needs no code here.
//!
//! The caller names its previous reply, the *base*, by a digest of the content. After a lost reply, a restart or two
//! concurrent queries, the other node has another base. It then compresses without one, and both agree again. A counter
//! in place of the digest could name different bytes on the two sides, and the caller would restore a wrong reply.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use tonic::Request;
use zstd::bulk::{Compressor, Decompressor};

use super::{Client, Peers};
use crate::base::peer_proto::v1::{HelloReply, HelloRequest, NodeReport, ReportRequest};
use crate::storage::codec;

/// Bytes of a periodic reply that is sent as a patch. Both nodes keep a copy of it, so a larger one is sent whole.
const MAX_PATCHED_REPLY_BYTES: usize = 64 * 1024;

/// The last replies between this node and one peer.
#[derive(Default)]
pub(super) struct LastReplies {
    sent_hello: LastReply,
    sent_report: LastReply,
    received_hello: LastReply,
    received_report: LastReply,
}

impl Peers {
    /// The reply to a `Hello` as it is sent: as a patch, if the caller permits that.
    #[must_use]
    pub(crate) fn patch_hello(&self, request: &Request<HelloRequest>, reply: HelloReply) -> HelloReply {
        let asked = request.get_ref().base.zip(self.last_replies_of_caller(request));
        let patch = asked.and_then(|(base, last)| last.sent_hello.patch(base, &codec::encode_message(&reply)));
        patch.map_or(reply, |patch| HelloReply { patch, ..HelloReply::default() })
    }

    /// The same for a report.
    #[must_use]
    pub(crate) fn patch_report(&self, request: &Request<ReportRequest>, report: NodeReport) -> NodeReport {
        let asked = request.get_ref().base.zip(self.last_replies_of_caller(request));
        let patch = asked.and_then(|(base, last)| last.sent_report.patch(base, &codec::encode_message(&report)));
        patch.map_or(report, |patch| NodeReport { patch, ..NodeReport::default() })
    }

    /// Asks a peer for its whole report, without a time limit. `None` if that fails.
    pub(crate) async fn fetch_report(&self, node_id: u64, with_clients: bool) -> Option<NodeReport> {
        let last = self.last_replies(node_id);
        let base = last.as_ref().map(|last| last.received_report.get());
        let request = ReportRequest { with_clients, base: base.as_ref().map(|base| base.digest) };
        let report = self.client(node_id)?.report(request).await.ok()?.into_inner();
        if report.patch.is_empty() {
            return Some(report);
        }
        codec::decode_message("a report", last?.received_report.restore(&base?, &report.patch)?).ok()
    }

    /// The same for a `Hello`. It does not check who has replied.
    pub(super) async fn fetch_hello(&self, node_id: u64, mut client: Client) -> Option<HelloReply> {
        let last = self.last_replies(node_id);
        let base = last.as_ref().map(|last| last.received_hello.get());
        let request = HelloRequest { base: base.as_ref().map(|base| base.digest), is_ping: false };
        let reply = client.hello(request).await.ok()?.into_inner();
        if reply.patch.is_empty() {
            return Some(reply);
        }
        codec::decode_message("a reply to a Hello", last?.received_hello.restore(&base?, &reply.patch)?).ok()
    }

    /// `None` within a region, where processor time costs more than bytes.
    fn last_replies(&self, node_id: u64) -> Option<Arc<LastReplies>> {
        let is_far = self.is_in_other_region(node_id);
        self.read_peer(node_id, |peer| is_far.then(|| Arc::clone(&peer.last_replies)))
    }

    fn last_replies_of_caller<T>(&self, request: &Request<T>) -> Option<Arc<LastReplies>> {
        self.last_replies(self.identify_caller(request.metadata()).ok()?.0)
    }
}

/// An encoded reply. The default is empty, which zstd takes for no dictionary.
#[derive(Clone, Default)]
struct Base {
    digest: u64,
    bytes: Bytes,
}

/// The last reply of one kind, in one direction.
#[derive(Default)]
struct LastReply(Mutex<Base>);

impl LastReply {
    /// The caller keeps the result until its reply arrives, because a concurrent query may replace the base.
    fn get(&self) -> Base {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn replace(&self, reply: &[u8]) -> Base {
        let digest = Sha256::digest(reply).iter().take(8).fold(0, |digest, byte| (digest << 8) | u64::from(*byte));
        let base = Base { digest, bytes: Bytes::copy_from_slice(reply) };
        std::mem::replace(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner), base)
    }

    /// The patch for a caller whose base has this digest. `None` if the reply has to be sent whole.
    fn patch(&self, digest: u64, reply: &[u8]) -> Option<Bytes> {
        if reply.len() > MAX_PATCHED_REPLY_BYTES {
            return None;
        }
        let base = Some(self.replace(reply)).filter(|base| base.digest == digest).unwrap_or_default();
        let mut compressor = Compressor::with_dictionary(zstd::DEFAULT_COMPRESSION_LEVEL, &base.bytes).ok()?;
        compressor.compress(reply).ok().map(Bytes::from)
    }

    /// The reply in a patch for a request that named `base`. A patch that was made without a base never refers to it.
    fn restore(&self, base: &Base, patch: &[u8]) -> Option<Vec<u8>> {
        let mut decompressor = Decompressor::with_dictionary(&base.bytes).ok()?;
        let reply = decompressor.decompress(patch, MAX_PATCHED_REPLY_BYTES).ok()?;
        self.replace(&reply);
        Some(reply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 640 bytes that cannot be compressed, and rotate with each version, so that no other base would restore them.
    fn reply(version: usize) -> Vec<u8> {
        let mut bytes: Vec<u8> = (0..20_u8).flat_map(|part| Sha256::digest([part]).to_vec()).collect();
        bytes.rotate_left(version);
        bytes
    }

    /// Returns the size of the patch.
    fn query(caller: &LastReply, server: &LastReply, reply: &[u8]) -> usize {
        let base = caller.get();
        let patch = server.patch(base.digest, reply).unwrap();
        assert_eq!(caller.restore(&base, &patch).unwrap(), reply);
        patch.len()
    }

    #[test]
    fn replies_are_exact_in_every_order_of_losses_restarts_and_concurrent_queries() {
        const EVENTS: usize = 5;
        for history in 0..EVENTS.pow(4) {
            let (mut caller, mut server) = (LastReply::default(), LastReply::default());
            let mut in_flight = Vec::new();
            query(&caller, &server, &reply(0));
            for (step, version) in (0..4).zip(1..) {
                match history / EVENTS.pow(step) % EVENTS {
                    0 => caller = LastReply::default(),
                    1 => server = LastReply::default(),
                    2 => in_flight.push((caller.get(), server.patch(caller.get().digest, &reply(version)), version)),
                    3 => {
                        if let Some((base, patch, version)) = in_flight.pop() {
                            assert_eq!(caller.restore(&base, &patch.unwrap()), Some(reply(version)), "{history}");
                        }
                    }
                    _ => _ = query(&caller, &server, &reply(version)),
                }
            }
            query(&caller, &server, &reply(5));
            assert!(query(&caller, &server, &reply(6)) < 40, "history {history}: the nodes do not agree again");
        }
    }

    #[test]
    fn a_large_reply_is_sent_whole_and_a_large_or_damaged_patch_is_refused() {
        let (last, large) = (LastReply::default(), vec![0; MAX_PATCHED_REPLY_BYTES + 1]);
        assert_eq!(last.patch(0, &large), None);
        for patch in [zstd::bulk::compress(&large, 1).unwrap(), b"no patch".to_vec()] {
            assert_eq!(last.restore(&Base::default(), &patch), None);
        }
        query(&last, &LastReply::default(), &large[1..]);
    }
}
