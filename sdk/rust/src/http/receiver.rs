//! Tells apart receivers of one webhook event that have the same endpoint name: their marks and their keys. All
//! implementations have to compute the same ones; `sdk/conformance/vectors/receivers.json` has examples.

use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

use super::webhook::Webhook;
use crate::keys::IdempotencyKey;

/// Maximum number of receivers of one event under one endpoint name. Each costs the later ones two calls.
const MAX_RECEIVERS: u8 = 8;
/// Length of the part of a mark that stands for the address, or for one secret.
const BLOCK_BYTES: usize = 8;
/// Maximum number of secrets in a mark: it is stored as a fingerprint, which has up to 64 bytes.
const MAX_SECRETS: usize = 7;
const LABEL: &[u8] = b"holdfast receiver v1\0";

/// What identifies a receiver for one event: a digest of its address, then a MAC of the event under each secret.
#[derive(Debug)]
pub(crate) struct ReceiverMark(Vec<u8>);

/// Whether two marks are of one receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Identity {
    Same,
    /// They share either the address or a secret, as one receiver does with a second host name or a new secret.
    Assumed,
    Other,
}

impl ReceiverMark {
    /// `event` is the key without a scope.
    pub(crate) fn new(webhook: &Webhook, host: &str, path: &str, event: &IdempotencyKey) -> Self {
        let address = super::sha256(format!("{}{path}", host.to_ascii_lowercase()).as_bytes());
        let mut mark: Vec<u8> = address.into_iter().take(BLOCK_BYTES).collect();
        for mac in webhook.keys.iter().take(MAX_SECRETS).filter_map(|key| Hmac::<Sha256>::new_from_slice(key).ok()) {
            let tag = mac.chain_update(LABEL).chain_update(event.as_str()).finalize().into_bytes();
            mark.extend(tag.into_iter().take(BLOCK_BYTES));
        }
        Self(mark)
    }

    pub(crate) fn to_vec(&self) -> Vec<u8> {
        self.0.clone()
    }

    /// Compares this mark with a stored one.
    pub(crate) fn compare(&self, stored: &[u8]) -> Identity {
        let mut own = self.0.chunks(BLOCK_BYTES);
        let mut stored = stored.chunks(BLOCK_BYTES);
        let shares_address = own.next() == stored.next();
        let shares_secret = own.any(|secret| stored.clone().any(|other| other == secret));
        match (shares_address, shares_secret) {
            (true, true) => Identity::Same,
            (true, false) | (false, true) => Identity::Assumed,
            (false, false) => Identity::Other,
        }
    }
}

/// The keys of an event for its first receiver, its second, and so on. The first is the only key of version 0.3.
pub(crate) fn keys(event: &IdempotencyKey, scope: &str) -> impl Iterator<Item = IdempotencyKey> + Send {
    (1..=MAX_RECEIVERS).filter_map(move |number| match number {
        1 => event.scoped(scope),
        _ => event.scoped(&format!("#{number} {scope}")),
    })
}

/// The key of the owner record of `key`, whose fingerprint is the mark of the receiver that `key` belongs to.
pub(crate) fn owner_key(key: &IdempotencyKey) -> IdempotencyKey {
    key.child("holdfast receiver")
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::super::WebhookSender;
    use super::super::webhook::from_hex;
    use super::*;

    fn cases(part: &str) -> Vec<Value> {
        let all: Value = serde_json::from_str(include_str!("../../../conformance/vectors/receivers.json")).unwrap();
        all[part].as_array().unwrap().clone()
    }

    #[test]
    fn marks_and_keys_are_those_of_the_vectors() {
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let bytes = |value: &Value| from_hex(&text(value)).unwrap();
        let key = |value: &Value| IdempotencyKey::parse(&text(value)).unwrap();
        for case in cases("marks") {
            let senders = [WebhookSender::Stripe, WebhookSender::GitHub, WebhookSender::Standard];
            let sender = senders.into_iter().find(|sender| case["sender"] == sender.as_str()).unwrap();
            let secrets: Vec<String> = serde_json::from_value(case["secrets"].clone()).unwrap();
            let webhook = Webhook::new(sender, &secrets).unwrap();
            let mark = ReceiverMark::new(&webhook, &text(&case["host"]), &text(&case["path"]), &key(&case["key"]));
            assert_eq!(mark.0, bytes(&case["mark"]), "{case}");
        }
        for case in cases("comparisons") {
            let identity = ReceiverMark(bytes(&case["mine"])).compare(&bytes(&case["theirs"]));
            assert_eq!(format!("{identity:?}").to_lowercase(), case["result"], "{case}");
        }
        for case in cases("keys") {
            let index = usize::try_from(case["number"].as_u64().unwrap()).unwrap() - 1;
            let scoped = keys(&key(&case["key"]), &text(&case["scope"])).nth(index).unwrap();
            assert_eq!(scoped, key(&case["scoped"]));
            assert_eq!(owner_key(&scoped), key(&case["owner"]));
        }
    }
}
