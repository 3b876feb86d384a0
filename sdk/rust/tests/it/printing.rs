//! What `Debug` prints may reach a log or an error report, so it has no credential.

use holdfast_client::client::{Envelope, Reserve};
use holdfast_client::fingerprint;
use holdfast_client::http::{RequestHead, Response};
use http::header::COOKIE;
use http::{HeaderMap, HeaderValue, Method, StatusCode};

#[test]
fn no_value_of_a_header_is_printed() {
    let headers = HeaderMap::from_iter([(COOKIE, HeaderValue::from_static("s3cret"))]);
    let head = RequestHead { method: &Method::POST, headers: &headers, method_is_protected: true, now_unix_ms: 0 };
    let response = Response { status: StatusCode::OK, headers: headers.clone(), body: "".into(), trailers: None };
    let reserve = Reserve::new("shop", "k").request("POST", "/", [("cookie".to_owned(), "s3cret".into())], "");
    let envelope = Envelope::new(200, "").header("set-cookie", "s3cret");
    let request = fingerprint::Request { method: "POST", endpoint: "/", headers: &[("cookie", b"s3cret")], body: b"" };
    let printed = format!("{:?}", (head, response, reserve, envelope, request));
    assert!(!printed.contains("s3cret") && !printed.contains(&format!("{:?}", b"s3cret")), "{printed}");
}
