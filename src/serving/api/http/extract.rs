//! Reads the typed body or query of an HTTP request, or refuses it.

use std::marker::PhantomData;
use std::sync::{Arc, OnceLock};

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Uri, header};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use serde::de::{DeserializeOwned, DeserializeSeed as _};
use serde_json::error::Category;

use super::strict_json::CallSeed;
use crate::base::limits;
use crate::serving::api::error::{ApiError, Code};
use crate::serving::api::request_body;

/// Bytes of a refused body that are read before the refusal is sent. A client that is still sending when its connection
/// is closed may never receive the refusal; the node does not wait for one that sends more than this.
const DISCARDED_BYTES: usize = 2 * limits::MAX_HTTP_BODY_BYTES;

const TOO_LARGE: ApiError = ApiError::BodyTooLarge { most_bytes: limits::MAX_HTTP_BODY_BYTES };

/// Response header with the ignored members of a call: those that this version does not know.
const IGNORED_HEADER: HeaderName = HeaderName::from_static("holdfast-ignored");

/// Characters of an ignored member's name in [`IGNORED_HEADER`].
const MAX_NAME_CHARACTERS: usize = 64;

/// The value of [`IGNORED_HEADER`], passed from where the body is read to where the response is sent.
#[derive(Clone, Default)]
struct IgnoredMembers(Arc<OnceLock<HeaderValue>>);

/// Runs the next handler, and names the ignored members in the response.
pub(super) async fn add_ignored_header<F: Future<Output: IntoResponse>>(
    mut request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let ignored = IgnoredMembers::default();
    request.extensions_mut().insert(ignored.clone());
    let mut response = next(request).await.into_response();
    if let Some(names) = ignored.0.get() {
        response.headers_mut().insert(IGNORED_HEADER, names.clone());
    }
    response
}

/// Reads the whole body as a call on a key. [`CallSeed`] defines how unknown members are treated.
pub(super) async fn parse_call<T: DeserializeOwned>(request: Request) -> Result<T, ApiError> {
    let is_strict = is_strict(request.headers());
    parse_body(request, is_strict).await
}

/// Reads the whole body as an operator's decision. Unknown members are refused.
pub(super) async fn parse_decision<T: DeserializeOwned>(request: Request) -> Result<T, ApiError> {
    parse_body(request, true).await
}

async fn parse_body<T: DeserializeOwned>(request: Request, is_strict: bool) -> Result<T, ApiError> {
    let (head, mut incoming) = request.into_parts();
    match read_body(&head.headers, &mut incoming).await {
        Ok(text) => {
            let mut unknown = Vec::new();
            let call = parse_object(&text, is_strict, &mut unknown)?;
            if let Some(IgnoredMembers(ignored)) = head.extensions.get().filter(|_| !unknown.is_empty()) {
                let shown = |name: &String| name.escape_default().take(MAX_NAME_CHARACTERS).collect::<String>();
                let names = unknown.iter().map(shown).collect::<Vec<_>>().join(", ");
                // Escaped names are visible ASCII, which is valid in a header.
                let _first = HeaderValue::try_from(names).map(|names| ignored.set(names));
            }
            Ok(call)
        }
        Err(refusal) => {
            discard(&head.headers, incoming).await;
            Err(refusal)
        }
    }
}

/// Parses the JSON object of a call. [`CallSeed`] defines how unknown members are treated.
pub(super) fn parse_object<T: DeserializeOwned>(
    text: &[u8],
    is_strict: bool,
    ignored: &mut Vec<String>,
) -> Result<T, ApiError> {
    let mut json = serde_json::Deserializer::from_slice(text);
    let call = CallSeed { is_strict, ignored, marker: PhantomData }.deserialize(&mut json);
    call.and_then(|call| json.end().map(|()| call)).map_err(|error| ApiError::Body(explain(&error)))
}

/// Parses the query of a request. The type refuses unknown parameters: a misspelt filter would select too much.
pub(super) fn parse_query<T: DeserializeOwned>(uri: &Uri) -> Result<T, ApiError> {
    serde_urlencoded::from_str(uri.query().unwrap_or_default()).map_err(|error| ApiError::Input {
        code: Code::InputInvalid,
        field: "query",
        detail: format!("the query does not match the parameters of this path in /openapi.json: {error}"),
    })
}

/// Whether the client wants unknown members to be refused: `Prefer: handling=strict` (RFC 7240 section 4.4).
fn is_strict(headers: &HeaderMap) -> bool {
    let preferences = headers.get_all("prefer").iter().filter_map(|value| value.to_str().ok());
    preferences.flat_map(|value| value.split([',', ';'])).filter_map(|preference| preference.split_once('=')).any(
        |(name, value)| {
            let value = value.trim().trim_matches('"');
            name.trim().eq_ignore_ascii_case("handling") && value.eq_ignore_ascii_case("strict")
        },
    )
}

/// Reads and discards the rest of a refused request's body, within limits of size and time.
pub(super) async fn discard(headers: &HeaderMap, mut incoming: Body) {
    if headers.contains_key(header::EXPECT) {
        // The client waits for a permission to send the body, and gets the refusal instead.
        return;
    }
    let mut discarded = 0_usize;
    while let Some(Ok(frame)) = incoming.frame().await {
        discarded = discarded.saturating_add(frame.data_ref().map_or(0, Bytes::len));
        if discarded > DISCARDED_BYTES {
            return;
        }
    }
}

async fn read_body(headers: &HeaderMap, incoming: &mut Body) -> Result<Bytes, ApiError> {
    check_encoding(headers)?;
    check_content_type(headers)?;
    check_length(headers)?;
    let collected = Limited::new(incoming, limits::MAX_HTTP_BODY_BYTES).collect().await.map_err(|error| {
        if error.downcast_ref::<LengthLimitError>().is_some() {
            TOO_LARGE
        } else {
            request_body::body_error(error.as_ref())
        }
    })?;
    Ok(collected.to_bytes())
}

/// Refuses a compressed body unread, so that its expanded size needs no limit.
fn check_encoding(headers: &HeaderMap) -> Result<(), ApiError> {
    for coding in headers.get_all(header::CONTENT_ENCODING) {
        if !coding.as_bytes().eq_ignore_ascii_case(b"identity") {
            return Err(ApiError::Encoding { got: String::from_utf8_lossy(coding.as_bytes()).into_owned() });
        }
    }
    Ok(())
}

/// Requiring the type also keeps out web pages: a browser does not send JSON to another origin without a preflight
/// request.
fn check_content_type(headers: &HeaderMap) -> Result<(), ApiError> {
    let got = headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    let essence = got.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
    if essence.eq_ignore_ascii_case(b"application/json") {
        return Ok(());
    }
    Err(ApiError::ContentType { got: String::from_utf8_lossy(got).into_owned() })
}

/// Refuses a body whose declared length is too large, before it is sent.
fn check_length(headers: &HeaderMap) -> Result<(), ApiError> {
    let length = headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    if length.is_some_and(|length| length > limits::MAX_HTTP_BODY_BYTES as u64) {
        return Err(TOO_LARGE);
    }
    Ok(())
}

fn explain(error: &serde_json::Error) -> String {
    match error.classify() {
        Category::Data => format!("the json does not match the schema of this path: {error}"),
        Category::Syntax => format!("the body is not json: {error}"),
        Category::Eof => format!("the json is truncated: {error}"),
        Category::Io => format!("the body cannot be read: {error}"),
    }
}
