//! Warnings about setups that work for some programs, and give wrong results in others. A layer logs most of them once.

use std::collections::BTreeMap;
use std::sync::{Mutex, Once, PoisonError};
use std::time::Duration;

use http::HeaderMap;
use http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, SET_COOKIE, X_FRAME_OPTIONS};

use crate::client::clock::Moment;
use crate::http::{Admission, RequestHead, Rules, Stage};

/// A stranger can cause any number of refusals, on any number of paths.
const REFUSAL_PERIOD: Duration = Duration::from_secs(60);
const MAX_REFUSING_ENDPOINTS: usize = 64;

/// The warnings that a layer has logged.
pub(super) struct Warnings {
    unstored_headers: [Once; 3],
    withheld_cookies: Once,
    unreadable_body: Once,
    unprotected_endpoint: Once,
    hidden_path: Once,
    /// When a refusal as another caller's was logged, by endpoint.
    other_callers: Mutex<BTreeMap<String, Moment>>,
}

impl Warnings {
    pub(super) const fn new() -> Self {
        Self {
            unstored_headers: [const { Once::new() }; 3],
            withheld_cookies: Once::new(),
            unreadable_body: Once::new(),
            unprotected_endpoint: Once::new(),
            hidden_path: Once::new(),
            other_callers: Mutex::new(BTreeMap::new()),
        }
    }

    /// Checks a write that passes. A caller that sends a key believes that it may retry.
    pub(super) fn check_stage(&self, endpoint: &str, head: &RequestHead<'_>, rules: &Rules) {
        let has_key =
            || rules.key_source().header_name(rules.profile()).is_some_and(|name| head.headers.contains_key(name));
        if rules.stage() == Stage::Off && has_key() {
            self.unprotected_endpoint.call_once(|| {
                tracing::warn!(
                    endpoint,
                    "a write has a key, but its stage is off, so a retry runs again, without a flag: check whether it is \
                     another spelling of a protected path, such as one with a slash at its end"
                );
            });
        }
    }

    /// Reports a body that cannot be searched for its key. Otherwise only the client would learn that a key source
    /// covers an upload, and the client cannot change that.
    pub(super) fn check_key_source(&self, endpoint: &str, admission: &Admission) {
        if admission.has_unreadable_body() {
            self.unreadable_body.call_once(|| {
                tracing::warn!(
                    endpoint,
                    "a body is too long, compressed or malformed, so its key cannot be read, and a protected endpoint \
                     answers key-invalid: put a form's key field first, raise max_request_bytes, or exclude the paths \
                     of uploads from this key source. On an excluded path a key in the body is ignored, so a retry \
                     runs again, without a flag: see docs/guides/keys.md#uploads"
                );
            });
        }
    }

    /// Checks whether the replay of a response will lack its session, or the protection of its page.
    pub(super) fn check_stored_headers(&self, endpoint: &str, headers: &HeaderMap, rules: &Rules) {
        let is_page = || headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"));
        for (name, once) in [SET_COOKIE, X_FRAME_OPTIONS, CONTENT_SECURITY_POLICY].iter().zip(&self.unstored_headers) {
            if headers.contains_key(name) && !rules.stores_header(name) && (*name == SET_COOKIE || is_page()) {
                once.call_once(|| {
                    tracing::warn!(
                        endpoint,
                        header = name.as_str(),
                        "a replay will lack a header of its response: if retries need it, add it to the stored headers"
                    );
                });
            }
        }
    }

    /// Reports a policy that would hold a request's key if the store saw its path.
    pub(super) fn hidden_path(&self, endpoint: &str, policy: &str) {
        self.hidden_path.call_once(|| {
            tracing::warn!(
                endpoint,
                policy,
                "the policy of a request's path is not in force for a webhook or a digest, so the retry of a failed \
                 request may run again: add the endpoint's name to that policy"
            );
        });
    }

    /// Tells the owner of the service what the store advises. The refused caller must not learn that.
    pub(super) fn other_caller(&self, endpoint: &str, advice: &str) {
        let (mut logged, now) = (self.other_callers.lock().unwrap_or_else(PoisonError::into_inner), Moment::now());
        logged.retain(|_, at| now.since(*at) < REFUSAL_PERIOD);
        if logged.len() < MAX_REFUSING_ENDPOINTS && !logged.contains_key(endpoint) {
            logged.insert(endpoint.to_owned(), now);
            tracing::warn!(endpoint, advice, "a request was refused as another caller's");
        }
    }

    /// Reports a replay to a request that may be another caller's.
    pub(super) fn withheld_cookies(&self, endpoint: &str) {
        self.withheld_cookies.call_once(|| {
            tracing::warn!(
                endpoint,
                "a replay lacks its cookies, because the retry has other credentials and its key has no scope"
            );
        });
    }
}
