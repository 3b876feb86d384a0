//! Gives the key of a call without a final answer to the next equal request. A retry library above the outgoing client
//! calls it anew for each try, and with a new key for each, the service would execute them all.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, StatusCode};

use super::{KEY, advice, identity, lock};
use crate::client::clock::Moment;

/// Calls that are remembered.
const MAX_CALLS: usize = 256;
/// An equal request that comes later than this is a new order, which must not get the response of the old one.
const MAX_AGE: Duration = Duration::from_secs(600);

/// The last calls that got a random key and no final answer, the newest first.
pub(super) struct Unanswered {
    hasher: RandomState,
    calls: Mutex<VecDeque<UnansweredCall>>,
}

struct UnansweredCall {
    digest: u64,
    key: HeaderValue,
    /// When the first call with this key ended.
    since: Moment,
}

/// A call with a random key. Unless it gets a final answer, it is remembered when this is dropped.
pub(super) struct PendingCall<'a> {
    unanswered: &'a Unanswered,
    request: &'a Request<Bytes>,
    /// Set if the key was taken over.
    since: Option<Moment>,
    is_open: bool,
}

impl Unanswered {
    pub(super) fn new() -> Self {
        Self { hasher: RandomState::new(), calls: Mutex::default() }
    }

    /// Returns the key of an equal request, once: two equal requests at a time are two orders.
    pub(super) fn take_key(&self, request: &Request<Bytes>) -> Option<(HeaderValue, Moment)> {
        let mut calls = lock(&self.calls);
        let now = Moment::now();
        calls.retain(|call| now.since(call.since) < MAX_AGE);
        let digest = (!calls.is_empty()).then(|| self.digest(request))?;
        let place = calls.iter().position(|call| call.digest == digest)?;
        calls.remove(place).map(|call| (call.key, call.since))
    }

    pub(super) fn begin<'a>(&'a self, request: &'a Request<Bytes>, since: Option<Moment>) -> PendingCall<'a> {
        PendingCall { unanswered: self, request, since, is_open: true }
    }

    /// Covers the credentials, or one user's request would take over the key of another's.
    fn digest(&self, request: &Request<Bytes>) -> u64 {
        self.hasher.hash_one((request.method(), request.uri(), request.body(), identity::of(request.headers())))
    }
}

impl PendingCall<'_> {
    pub(super) fn end(mut self, status: StatusCode, headers: &HeaderMap) {
        // A refusal in front of the service says nothing about an earlier call.
        let is_refused = matches!(status.as_u16(), 401 | 407 | 429) || (status == 403 && !advice::is_stored(headers));
        self.is_open = advice::is_open(status, headers) || (is_refused && self.since.is_some());
    }
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        if let Some(key) = self.request.headers().get(KEY).filter(|_| self.is_open) {
            let call = UnansweredCall {
                digest: self.unanswered.digest(self.request),
                key: key.clone(),
                since: self.since.unwrap_or_else(Moment::now),
            };
            let mut calls = lock(&self.unanswered.calls);
            calls.truncate(MAX_CALLS - 1);
            calls.push_front(call);
        }
    }
}
