//! Idempotency in HTTP and gRPC: which requests are protected, what is stored of a response, and how each answer is
//! encoded. The layer and the gateway are built on it.
//!
//! * [`Rules`]: the rules of an endpoint, with defaults for each severity; [`Profile`]: the conventions that its
//!   clients follow.
//! * [`admit`]: classifies a request before the store is called; [`KeySource`]: where its key is.
//! * [`request_digest`]: the digest that requests are compared by.
//! * [`Disposition`]: what the application says about its key; [`encode_response`] and [`decode_envelope`]: encode and decode
//!   stored responses.
//! * [`ResponseHeaders`]: headers that are added to a response of the application; [`Refusal`]: all other answers.
//!
//! Pure: no clock, randomness or I/O. Calling the store and running the request is the layer's part.

mod admission;
mod date;
mod disposition;
mod form;
mod key_header;
mod key_source;
mod profile;
mod refusal;
mod request_digest;
mod response_headers;
mod rules;
#[cfg_attr(not(feature = "tower"), expect(dead_code, reason = "only the layer reports senders"))]
pub(crate) mod sender;
mod storable;
mod stored_response;
mod webhook;

pub mod grpc;

use ::http::header::USER_AGENT;
use ::http::{HeaderMap, HeaderName};

pub use self::admission::{Admission, RequestHead, admit, admit_with_body};
#[cfg(feature = "tower")]
pub(crate) use self::date::imf_fixdate;
pub use self::disposition::{Disposition, Grace, Interruption, TriedBefore};
pub use self::key_header::{KeyHeader, KeyHeaderError, read_key};
pub use self::key_source::{KeySource, KeySourceError};
pub use self::profile::{InFlight, Profile};
pub use self::refusal::{Facts, Limit, ProblemContext, ProblemResponse, Quota, Refusal};
#[cfg(feature = "tower")]
pub(crate) use self::request_digest::describe;
pub use self::request_digest::{
    ComparedBody, described_headers, described_headers_without_credentials, request_digest,
};
pub use self::response_headers::{FENCING_TOKEN, ResponseHeaders, Status};
pub use self::rules::{FailMode, MAX_BODY_BYTES, OnFailure, OnLapse, Rules, RulesError, Severity, Stage};
pub use self::sender::{CALLER_CLAIMS, is_secret_header};
pub use self::storable::{ALL_HEADERS, NEVER_STORED, is_credential, is_never_stored};
#[cfg(feature = "tower")]
pub(crate) use self::stored_response::is_unknown_outcome;
pub use self::stored_response::{
    OUTCOME_MARK, REQUEST_SHA256, Response, Stored, TRAILER_PREFIX, Unavailable, decode_envelope, encode_outcome,
    encode_response, is_outcome_mark,
};
pub use self::webhook::WebhookSender;

/// Error codes of protected services that are not in [`Refusal::CODES`]: those of sagas and webhooks, and one that only
/// the middleware of other languages returns.
pub const SERVICE_CODES: &[&str] =
    &["saga-suspended", "saga-refused", "compensation-failed", "body-consumed", "signature-invalid"];

/// Maximum length of an endpoint name, in bytes.
const MAX_ENDPOINT_BYTES: usize = 256;
/// Maximum length of a client's product name, in characters.
const MAX_PRODUCT_BYTES: usize = 64;

/// Returns the default name of an endpoint: method and path, without the query. A name that is too long or not
/// printable ASCII is truncated, and a digest of the whole name makes it unique.
#[must_use]
pub fn endpoint_name(method: &str, path: &str) -> String {
    let name = format!("{method} {path}");
    if name.len() <= MAX_ENDPOINT_BYTES && name.bytes().all(|byte| (0x20..=0x7e).contains(&byte)) {
        return name;
    }
    const KEPT: usize = 180;
    let digest = hex::encode(sha256(name.as_bytes()));
    let printable = |c: char| if matches!(c, ' '..='~') { c } else { '?' };
    let mut cut: String = name.chars().map(printable).take(KEPT).collect();
    cut.push('#');
    cut.push_str(&digest);
    cut
}

/// Identifies the client by the first product of its `User-Agent`, such as `acme-pay/2.3.1`. Empty if there is none.
#[must_use]
pub fn product(headers: &HeaderMap) -> String {
    first_word(headers, &USER_AGENT).unwrap_or_default()
}

fn first_word(headers: &HeaderMap, name: &HeaderName) -> Option<String> {
    let word = headers.get(name)?.to_str().ok()?.split_ascii_whitespace().next()?;
    Some(word.chars().take(MAX_PRODUCT_BYTES).collect())
}

/// The value of a header that was sent exactly once, as UTF-8. Of several lines, other programs may trust another one.
pub(crate) fn single_header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let mut lines = headers.get_all(name).iter();
    lines.next().filter(|_| lines.next().is_none()).and_then(|line| str::from_utf8(line.as_bytes()).ok())
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    use sha2::Digest as _;
    sha2::Sha256::digest(bytes).into()
}

/// Converts milliseconds to seconds, rounded up.
fn seconds_up(ms: u64) -> u64 {
    ms.div_ceil(1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_name_is_method_and_path_and_always_valid() {
        assert_eq!(endpoint_name("POST", "/v1/charges"), "POST /v1/charges");
        let (one, other) = ("/ä".repeat(300), format!("{}b", "/ä".repeat(300)));
        let names = [endpoint_name("POST", &one), endpoint_name("POST", &other), endpoint_name("POST", "/ä")];
        for name in &names {
            assert!(
                name.len() <= MAX_ENDPOINT_BYTES && name.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ')
            );
        }
        assert!(names[0] != names[1], "the whole path counts");
    }

    #[test]
    fn a_client_is_identified_by_its_first_product() {
        let of = |text: &'static [u8]| {
            let value = ::http::HeaderValue::from_bytes(text).expect("valid header value");
            product(&HeaderMap::from_iter([(USER_AGENT, value)]))
        };
        assert_eq!(of(b"acme-pay/2.3.1 (linux) hyper/1.0"), "acme-pay/2.3.1");
        assert_eq!((of(b""), of(b"  \t"), of(b"caf\xc3\xa9/1")), (String::new(), String::new(), String::new()));
        assert_eq!(of(&[b'a'; 100]).len(), MAX_PRODUCT_BYTES);
        assert_eq!(product(&HeaderMap::new()), "");
    }
}
