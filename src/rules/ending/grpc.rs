//! Reads the status of a gRPC call, which has the HTTP status 200 also when it fails. The status is in its trailers, or in
//! its headers if it has failed at once. gRPC-Web has its trailers in the last frame of the body.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_PAD_INDIFFERENT};
use holdfast_client::http::grpc::{STATUS, first_message};
use prost::Message as _;
use tonic_types::RpcStatusExt as _;

use super::reply::{Reply, Response};

/// Begins the name of a trailer in an envelope.
const TRAILER: &str = "holdfast-trailer-";
/// Flags of a frame of gRPC-Web: it has the trailers; it is compressed.
const TRAILERS: u8 = 0x80;
const COMPRESSED: u8 = 0x01;
/// The HTTP status that ends a key like each code. Servers refuse an unknown compression with `UNIMPLEMENTED`, so that is 415.
const HTTP_STATUSES: [u16; 17] = [200, 500, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 415, 500, 503, 500, 401];

type Fields<'a> = Vec<(&'a str, &'a [u8])>;

/// `None` if the response is not that of a call, or if its status cannot be read.
pub(super) fn reply(response: Response<'_>) -> Option<Reply> {
    let kind = response.values("content-type").next()?.split(|byte| b"+;".contains(byte)).next()?.trim_ascii();
    let is = |name: &str| kind.eq_ignore_ascii_case(name.as_bytes());
    if is("application/grpc") && (200..300).contains(&response.status) {
        let trailers = response.headers.iter().filter_map(|(name, value)| Some((name.strip_prefix(TRAILER)?, *value)));
        let trailers: Fields<'_> = trailers.collect();
        return Some(match trailers.iter().any(|(name, _)| *name == STATUS) {
            true => of_fields(&trailers, response.body.is_none_or(|body| !body.is_empty())),
            false => of_fields(response.headers, false),
        });
    }
    let is_text = is("application/grpc-web-text");
    if response.status != 200 || !(is_text || is("application/grpc-web")) {
        return None;
    }
    if response.values(STATUS).next().is_some() {
        return Some(of_fields(response.headers, false));
    }
    let body = response.body.filter(|_| response.values("content-encoding").all(|coding| coding == b"identity"))?;
    if is_text { in_frames(&from_text(body)?) } else { in_frames(body) }
}

/// Clients treat a call without a status as failed.
fn of_fields(fields: &[(&str, &[u8])], follows_message: bool) -> Reply {
    let fields = Response { status: 200, headers: fields, body: None };
    let number = |name| str::from_utf8(fields.values(name).next()?).ok()?.trim().parse::<usize>().ok();
    Reply {
        status: number(STATUS).and_then(|code| HTTP_STATUSES.get(code)).copied().unwrap_or(500),
        is_call: true,
        // `RetryInfo` does not count: a handler that returns the error of a provider copies that, after its effect.
        invites_retry: number("grpc-retry-pushback-ms").is_some(),
        has_run: follows_message || fields.values("grpc-status-details-bin").any(is_refusal_of_holdfast),
        ..Reply::default()
    }
}

/// A handler that passes such a refusal on has run: only its call of another service has not.
fn is_refusal_of_holdfast(details: &[u8]) -> bool {
    let details = STANDARD_PAD_INDIFFERENT.decode(details).unwrap_or_default();
    let status = tonic_types::Status::decode(details.as_slice()).ok();
    status.and_then(|status| status.get_details_error_info()).is_some_and(|info| info.domain == "holdfast")
}

fn in_frames(mut body: &[u8]) -> Option<Reply> {
    let mut has_message = false;
    while let Some(([flags, _, _, _, _, data @ ..], rest)) =
        first_message(body).and_then(|end| body.split_at_checked(end))
    {
        if flags & TRAILERS != 0 {
            return (flags & COMPRESSED == 0).then(|| of_fields(&parse_trailers(data), has_message));
        }
        (body, has_message) = (rest, true);
    }
    Some(of_fields(&[], has_message))
}

/// Decodes base64. A server pads each part that it flushes, so padding may be anywhere.
fn from_text(text: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    for group in text.chunks(4) {
        STANDARD.decode_vec(group, &mut bytes).ok()?;
    }
    Some(bytes)
}

/// Parses trailers that are written like the headers of HTTP/1.1.
fn parse_trailers(trailers: &[u8]) -> Fields<'_> {
    let lines = trailers.split(|byte| *byte == b'\n').filter_map(|line| str::from_utf8(line).ok()?.split_once(':'));
    lines.map(|(name, value)| (name.trim(), value.trim().as_bytes())).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::Value;

    use super::*;

    #[test]
    fn each_code_has_the_status_that_the_vectors_say() {
        let vectors: Value =
            serde_json::from_str(include_str!("../../../sdk/conformance/vectors/endings.json")).unwrap();
        assert_eq!(vectors["grpc_statuses"], serde_json::json!(HTTP_STATUSES));
    }

    #[test]
    fn each_response_of_grpc_web_has_the_status_that_the_vectors_say() {
        let vectors: Value =
            serde_json::from_str(include_str!("../../../sdk/conformance/vectors/grpc-web.json")).unwrap();
        for case in vectors["cases"].as_array().unwrap() {
            let lines: Vec<(String, String)> = serde_json::from_value(case["headers"].clone()).unwrap();
            let headers: Vec<_> = lines.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
            let body = STANDARD.decode(case["body_base64"].as_str().unwrap()).unwrap();
            let read = reply(Response { status: 200, headers: &headers, body: Some(&body) });
            let expected = case["code"].as_u64().map(|code| HTTP_STATUSES[code as usize]);
            assert_eq!(read.map(|read| read.status), expected, "{}", case["name"]);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_status_of_grpc_web_is_found_after_any_messages_in_both_formats(
            messages in prop::collection::vec(any::<Vec<u8>>(), 0..4),
            code in 0..=16_usize,
        ) {
            let frame = |flags: u8, data: &[u8]| [&[flags][..], &(data.len() as u32).to_be_bytes(), data].concat();
            let mut frames: Vec<_> = messages.iter().map(|message| frame(0, message)).collect();
            frames.push(frame(0x80, format!("grpc-status:{code}\r\n").as_bytes()));
            let read = in_frames(&frames.concat()).map(|reply| (reply.status, reply.has_run));
            prop_assert_eq!(read, Some((HTTP_STATUSES[code], !messages.is_empty())));
            let text: String = frames.iter().map(|frame| STANDARD.encode(frame)).collect();
            prop_assert_eq!(from_text(text.as_bytes()), Some(frames.concat()));
        }
    }
}
