//! Warnings about setups that work for some programs, and give wrong results in others. A layer logs each once.

use std::sync::Once;

use http::HeaderMap;
use http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, SET_COOKIE, X_FRAME_OPTIONS};

use crate::http::{Admission, RequestHead, Rules, Stage};

/// Request headers that usually identify a caller.
pub(super) const CREDENTIALS: [&str; 4] = ["authorization", "cookie", "x-api-key", "api-key"];

/// The warnings that a layer has logged.
pub(super) struct Warnings {
    unscoped_credentials: Once,
    assumed_receiver: Once,
    other_receiver: Once,
    unstored_headers: [Once; 3],
    withheld_cookies: Once,
    unreadable_body: Once,
    unprotected_method: Once,
    unprotected_endpoint: Once,
    hidden_path: Once,
}

impl Warnings {
    pub(super) const fn new() -> Self {
        Self {
            unscoped_credentials: Once::new(),
            assumed_receiver: Once::new(),
            other_receiver: Once::new(),
            unstored_headers: [const { Once::new() }; 3],
            withheld_cookies: Once::new(),
            unreadable_body: Once::new(),
            unprotected_method: Once::new(),
            unprotected_endpoint: Once::new(),
            hidden_path: Once::new(),
        }
    }

    /// Checks a request whose key all callers share.
    pub(super) fn check_credentials(&self, endpoint: &str, headers: &HeaderMap, rules: &Rules) {
        if self.unscoped_credentials.is_completed() {
            return;
        }
        let is_ignored = |name: &&str| headers.contains_key(*name) && !rules.compares_header(name);
        let Some(header) = CREDENTIALS.into_iter().find(is_ignored) else { return };
        self.unscoped_credentials.call_once(|| {
            tracing::warn!(
                endpoint,
                header,
                "requests have credentials, but their keys have no scope: a caller who sends another's key and \
                 request gets that response; set scope_header, or scope_of in a tower layer. A new scope changes the \
                 keys, so the retry of an earlier request runs again, without a flag: follow \
                 docs/guides/keys.md#change-the-identity-of-keys"
            );
        });
    }

    /// Checks a write that passes. A caller that sends a key believes that it may retry.
    pub(super) fn check_method(&self, endpoint: &str, head: &RequestHead<'_>, rules: &Rules) {
        let has_key =
            || rules.key_source().header_name(rules.profile()).is_some_and(|name| head.headers.contains_key(name));
        if head.method_is_protected && rules.stage() == Stage::Off && has_key() {
            self.unprotected_endpoint.call_once(|| {
                tracing::warn!(
                    endpoint,
                    "a write has a key, but its stage is off, so a retry runs again, without a flag: check whether it is \
                     another spelling of a protected path, such as one with a slash at its end"
                );
            });
        }
        if !head.method_is_protected && rules.stage() != Stage::Off && has_key() {
            self.unprotected_method.call_once(|| {
                tracing::warn!(
                    endpoint,
                    method = head.method.as_str(),
                    "a request has a key, but its method is not protected, so a retry runs again, without a flag: add \
                     the method to protect, or to methods in a tower layer"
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
                 request runs again: add the endpoint's name to that policy"
            );
        });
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

    /// Reports a delivery that is flagged because another receiver may have run its event.
    pub(super) fn other_receiver(&self, endpoint: &str) {
        self.other_receiver.call_once(|| {
            tracing::warn!(
                endpoint,
                "an event may have run at another address with other secrets, so it runs as a possible duplicate: \
                 give each of two receivers its own endpoint name, or keep the old secret of one that has moved. A new \
                 name changes the keys, so an earlier event that is delivered again runs again, without a flag: follow \
                 docs/guides/keys.md#change-the-identity-of-keys"
            );
        });
    }

    /// Reports a delivery that shares either the address or a secret with the owner of its key.
    pub(super) fn assumed_receiver(&self, endpoint: &str) {
        self.assumed_receiver.call_once(|| {
            tracing::warn!(
                endpoint,
                "an event came again with another address or other secrets, and counts as a duplicate: if these are \
                 two receivers, give each its own endpoint name. A new name changes the keys, so an earlier event that \
                 is delivered again runs again, without a flag: follow docs/guides/keys.md#change-the-identity-of-keys"
            );
        });
    }
}
