//! Keeps other sites away from the console: they may not read its pages under a name of their own (DNS rebinding), send
//! its forms, or frame it.

use axum::response::Response;
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

use super::ROOT;
use super::layout::Refusal;
use crate::base::ids::Digest;
use crate::serving::api::browsers;

const SECURITY_HEADERS: [(HeaderName, &str); 6] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    (header::X_FRAME_OPTIONS, "DENY"),
    // Other sites get no referrer. With `no-referrer`, browsers would send `Origin: null` with the console's own forms.
    (header::REFERRER_POLICY, "same-origin"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    (header::CACHE_CONTROL, "no-store"),
];

/// Adds those that a response does not have.
pub(super) async fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

/// The path and query of a request.
pub(super) fn target(head: &Parts) -> &str {
    head.uri.path_and_query().map_or(ROOT, PathAndQuery::as_str)
}

/// Returns the host and port that a request names, if the host is an address, `localhost` or one of `names`.
pub(super) fn check_host<'a>(head: &'a Parts, names: &[String]) -> Result<&'a str, Refusal> {
    browsers::own_host(&head.uri, &head.headers, names).ok_or_else(|| {
        let text = "The console does not answer under this host name. Use an address or localhost, or add the name to \
            the setting console_hosts.";
        Refusal::new(StatusCode::FORBIDDEN, text)
    })
}

/// Refuses a form that another site has sent. Either scheme is accepted, because a proxy may end TLS.
pub(super) fn check_origin(headers: &HeaderMap, host: &str) -> Result<(), Refusal> {
    let origin = headers.get(header::ORIGIN).and_then(|origin| origin.to_str().ok()?.split_once("://"));
    match origin {
        Some(("http" | "https", sender)) if sender.eq_ignore_ascii_case(host) => Ok(()),
        Some(_) | None => Err(Refusal::new(
            StatusCode::FORBIDDEN,
            "Nothing was done: the form does not come from this console. A proxy before it has to keep the header Host.",
        )),
    }
}

/// Refuses a form without the token of the visitor's pages.
pub(super) fn check_form_token(sent: &str, expected: &str) -> Result<(), Refusal> {
    // The time to compare two digests says nothing about the token.
    if Digest::of(sent.as_bytes()) == Digest::of(expected.as_bytes()) {
        return Ok(());
    }
    let text = "Nothing was done: the form is from before a restart or another login. Load the page again.";
    Err(Refusal::new(StatusCode::FORBIDDEN, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_form_comes_from_the_same_host_and_port() {
        let is_accepted = |origin: Option<&'static str>| {
            let headers = origin.map(|origin| (header::ORIGIN, HeaderValue::from_static(origin))).into_iter().collect();
            check_origin(&headers, "localhost:7400").is_ok()
        };
        assert!(is_accepted(Some("http://localhost:7400")) && is_accepted(Some("https://localhost:7400")));
        for other in
            [None, Some("null"), Some("http://localhost:7401"), Some("http://localhost"), Some("x://localhost:7400")]
        {
            assert!(!is_accepted(other), "{other:?}");
        }
    }
}
