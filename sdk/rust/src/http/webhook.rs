//! Webhooks: how each sender signs a delivery, and where it puts its id.

use std::fmt;

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD};
use hmac::{Hmac, KeyInit as _, Mac as _};
use http::HeaderMap;
use sha2::Sha256;

use super::request_digest::ComparedBody;

/// How far a signed time may be from the receiver's clock, in seconds, as in the senders' own libraries.
const TOLERANCE_S: u64 = 300;

/// Who sends a webhook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    feature = "settings",
    derive(serde::Deserialize, serde::Serialize, schemars::JsonSchema),
    serde(rename_all = "lowercase")
)]
#[non_exhaustive]
pub enum WebhookSender {
    /// Stripe.
    Stripe,
    /// GitHub.
    GitHub,
    /// Any sender that follows the specification Standard Webhooks, also with the header names of Svix.
    Standard,
}

/// A sender with its signing keys.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Webhook {
    pub(super) sender: WebhookSender,
    pub(super) keys: Vec<Vec<u8>>,
}

/// What the headers of a delivery claim.
struct Signed<'a> {
    /// What is signed before the body.
    prefix: String,
    /// `None` if the sender signs no time.
    unix_s: Option<&'a str>,
    signatures: Vec<Vec<u8>>,
}

impl WebhookSender {
    /// Returns the name in settings and keys.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Stripe => "stripe",
            Self::GitHub => "github",
            Self::Standard => "standard",
        }
    }

    /// The sender whose signature a delivery has, if it is one of these.
    #[must_use]
    pub fn of_delivery(headers: &HeaderMap) -> Option<Self> {
        [Self::Stripe, Self::GitHub, Self::Standard]
            .into_iter()
            .find(|sender| !sender.signed(headers).signatures.is_empty())
    }

    /// Signs an old delivery again, like [`WebhookSender::sign`].
    ///
    /// # Errors
    /// If a secret is not valid, or the old signature is by none of them: a forgery must not get a real signature.
    pub fn sign_again<S: AsRef<str>>(
        self,
        secrets: &[S],
        (headers, body): (&mut HeaderMap, &[u8]),
        now_unix_ms: u64,
    ) -> Result<(), &'static str> {
        Webhook::new(self, secrets)?.check_signature(headers, body)?;
        self.sign(secrets, (headers, body), now_unix_ms)
    }

    /// Signs a delivery as its sender would at `now_unix_ms`. It gets a signature by each secret, or by the first if the
    /// sender has room for only one.
    ///
    /// # Errors
    /// If a secret is not valid.
    pub fn sign<S: AsRef<str>>(
        self,
        secrets: &[S],
        (headers, body): (&mut HeaderMap, &[u8]),
        now_unix_ms: u64,
    ) -> Result<(), &'static str> {
        let webhook = Webhook::new(self, secrets)?;
        let (now, [id, time, signature]) = ((now_unix_ms / 1_000).to_string(), standard_names(headers));
        let sign = |prefix: String| Vec::from_iter(webhook.macs(&prefix, body).map(|mac| mac.finalize().into_bytes()));
        let lines = match self {
            Self::Stripe => {
                let items = sign(format!("{now}.")).into_iter().map(|mac| format!(",v1={}", hex::encode(mac)));
                vec![("stripe-signature", format!("t={now}{}", String::from_iter(items)))]
            }
            Self::GitHub => {
                let first = sign(String::new()).into_iter().take(1);
                first.map(|mac| ("x-hub-signature-256", format!("sha256={}", hex::encode(mac)))).collect()
            }
            Self::Standard => {
                let macs = sign(format!("{}.{now}.", text(headers, id)));
                let items = Vec::from_iter(macs.iter().map(|mac| format!("v1,{}", BASE64_STANDARD.encode(mac))));
                vec![(signature, items.join(" ")), (time, now)]
            }
        };
        for (name, value) in lines {
            headers.insert(name, value.try_into().map_err(|_| "a signature is no valid header")?);
        }
        Ok(())
    }

    /// The id of a delivery, empty if it is missing. `None` if the sender puts it into the body.
    pub(super) fn id_in(self, headers: &HeaderMap) -> Option<&str> {
        match self {
            Self::Stripe => None,
            Self::GitHub => Some(text(headers, "x-github-delivery")),
            Self::Standard => {
                let [id, _, _] = standard_names(headers);
                Some(text(headers, id))
            }
        }
    }

    fn signed(self, headers: &HeaderMap) -> Signed<'_> {
        let items = |name, separator: char, label: &'static str| {
            text(headers, name).split(separator).filter_map(move |item| item.trim().strip_prefix(label))
        };
        match self {
            Self::Stripe => {
                let time = items("stripe-signature", ',', "t=").next().unwrap_or_default();
                let signatures = items("stripe-signature", ',', "v1=").flat_map(hex::decode).collect();
                Signed { prefix: format!("{time}."), unix_s: Some(time), signatures }
            }
            Self::GitHub => {
                let signatures = items("x-hub-signature-256", ',', "sha256=").flat_map(hex::decode).collect();
                Signed { prefix: String::new(), unix_s: None, signatures }
            }
            Self::Standard => {
                let [id, time, signature] = standard_names(headers);
                let id = text(headers, id);
                let time = text(headers, time);
                let signatures = items(signature, ' ', "v1,").filter_map(from_base64).collect();
                Signed { prefix: format!("{id}.{time}."), unix_s: Some(time), signatures }
            }
        }
    }
}

impl Webhook {
    pub(super) fn new<S: AsRef<str>>(sender: WebhookSender, secrets: &[S]) -> Result<Self, &'static str> {
        let key = |secret: &str| match sender {
            WebhookSender::Stripe | WebhookSender::GitHub => Some(secret.as_bytes().to_vec()),
            WebhookSender::Standard => from_base64(secret.strip_prefix("whsec_").unwrap_or(secret)),
        };
        let keys: Option<Vec<_>> = secrets.iter().map(|secret| key(secret.as_ref())).collect();
        let keys = keys.ok_or("a secret of Standard Webhooks is whsec_ and base64: copy it from the sender again")?;
        if keys.is_empty() || keys.iter().any(Vec::is_empty) {
            return Err("the secret of the webhook is empty: copy it from the sender");
        }
        Ok(Self { sender, keys })
    }

    /// Verifies a delivery, or says what is wrong with it.
    pub(super) fn verify(&self, headers: &HeaderMap, body: ComparedBody<'_>, now_unix_ms: u64) -> Result<(), String> {
        let body = match body {
            ComparedBody::Whole(body) => body,
            ComparedBody::First(first) => {
                return Err(format!("the body is too long to be verified: send at most {} bytes", first.len()));
            }
        };
        let unix_s = self.check_signature(headers, body)?;
        let is_recent = |time: &str| time.parse().is_ok_and(|time| (now_unix_ms / 1_000).abs_diff(time) <= TOLERANCE_S);
        match unix_s.is_none_or(is_recent) {
            true => Ok(()),
            false => Err(format!("the signed time is over {TOLERANCE_S} s from now: check the clock of the receiver")),
        }
    }

    /// Returns the signed time of a delivery, if one of its signatures matches.
    fn check_signature<'a>(&self, headers: &'a HeaderMap, body: &[u8]) -> Result<Option<&'a str>, &'static str> {
        let Signed { prefix, unix_s, signatures } = self.sender.signed(headers);
        let matches = |mac: Hmac<Sha256>| signatures.iter().any(|one| mac.clone().verify_slice(one).is_ok());
        match self.macs(&prefix, body).any(matches) {
            true => Ok(unix_s),
            false => Err("no signature of the delivery matches: check the secret, and that nothing changes the body"),
        }
    }

    fn macs(&self, prefix: &str, body: &[u8]) -> impl Iterator<Item = Hmac<Sha256>> {
        let macs = self.keys.iter().filter_map(|key| Hmac::<Sha256>::new_from_slice(key).ok());
        macs.map(move |mac| mac.chain_update(prefix).chain_update(body))
    }
}

/// Omits the keys.
impl fmt::Debug for Webhook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Webhook").field("sender", &self.sender).finish_non_exhaustive()
    }
}

/// The headers with id, time and signature. Both sets are never mixed, so that the id is always the signed one.
fn standard_names(headers: &HeaderMap) -> [&'static str; 3] {
    match text(headers, "webhook-signature").is_empty() {
        true => ["svix-id", "svix-timestamp", "svix-signature"],
        false => ["webhook-id", "webhook-timestamp", "webhook-signature"],
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    super::single_header(headers, name).unwrap_or_default()
}

pub(super) fn from_base64(text: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

#[cfg(test)]
mod tests {
    use http::HeaderName;
    use serde_json::Value;

    use super::*;

    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn only_a_real_delivery_is_signed_again() {
        let vectors: Value =
            serde_json::from_str(include_str!("../../../conformance/vectors/key-sources.json")).unwrap();
        let mut senders = Vec::new();
        for case in
            vectors["webhooks"].as_array().unwrap().iter().filter(|case| case["result"].as_str().unwrap().contains(':'))
        {
            let pairs: Vec<(String, String)> = serde_json::from_value(case["headers"].clone()).unwrap();
            let line = |(name, value): &(String, String)| (HeaderName::try_from(name).unwrap(), value.parse().unwrap());
            let mut headers = HeaderMap::from_iter(pairs.iter().map(line));
            let old: Vec<String> = serde_json::from_value(case["secrets"].clone()).unwrap();
            let (body, later_ms) = (case["body"].as_str().unwrap().as_bytes(), 40_000 * DAY_MS);
            let sender = WebhookSender::of_delivery(&headers).unwrap();
            assert_eq!(sender.as_str(), case["sender"]);
            assert!(sender.sign_again(&old, (&mut headers, b"{}."), later_ms).is_err(), "{case}");
            assert!(sender.sign_again(&["bmV3"], (&mut headers, body), later_ms).is_err(), "{case}");

            let secrets = [vec!["bmV3".to_owned()], old].concat();
            sender.sign_again(&secrets, (&mut headers, body), later_ms).unwrap();
            Webhook::new(sender, &["bmV3"]).unwrap().verify(&headers, ComparedBody::Whole(body), later_ms).unwrap();
            senders.push(sender);
        }
        assert!(
            [WebhookSender::Stripe, WebhookSender::GitHub, WebhookSender::Standard]
                .iter()
                .all(|one| senders.contains(one))
        );
    }
}
