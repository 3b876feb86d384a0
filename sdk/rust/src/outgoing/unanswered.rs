//! Notices a retry loop above the outgoing client. Each of its tries gets another random key, so the service executes
//! them all. It only warns: an equal request may also be a second order.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Mutex, Once};

use bytes::Bytes;
use http::Request;

use super::lock;

/// Requests that are remembered.
const MAX_REQUESTS: usize = 256;

/// The digests of the last requests that got a random key and no final answer.
pub(super) struct Unanswered {
    hasher: RandomState,
    digests: Mutex<VecDeque<u64>>,
    warning: Once,
}

/// A call with a random key. Unless it gets a final answer, its request is remembered when this is dropped.
pub(super) struct PendingCall<'a> {
    unanswered: &'a Unanswered,
    request: &'a Request<Bytes>,
    is_open: bool,
}

impl Unanswered {
    pub(super) fn new() -> Self {
        Self { hasher: RandomState::new(), digests: Mutex::default(), warning: Once::new() }
    }

    pub(super) fn begin<'a>(&'a self, request: &'a Request<Bytes>) -> PendingCall<'a> {
        let is_watching = !self.warning.is_completed() && !lock(&self.digests).is_empty();
        let digest = is_watching.then(|| self.digest(request));
        if digest.is_some_and(|digest| lock(&self.digests).contains(&digest)) {
            self.warning.call_once(|| {
                tracing::warn!(
                    host = request.uri().host(),
                    "a request that had no answer is sent again with a new key, and may be executed twice: if this is \
                     a retry, make the key above the retry loop, with new_key"
                );
            });
        }
        PendingCall { unanswered: self, request, is_open: true }
    }

    fn digest(&self, request: &Request<Bytes>) -> u64 {
        self.hasher.hash_one((request.method(), request.uri(), request.body()))
    }
}

impl PendingCall<'_> {
    pub(super) fn end(mut self, is_open: bool) {
        self.is_open = is_open;
    }
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        if self.is_open {
            let digest = self.unanswered.digest(self.request);
            let mut digests = lock(&self.unanswered.digests);
            digests.truncate(MAX_REQUESTS - 1);
            digests.push_front(digest);
        }
    }
}
