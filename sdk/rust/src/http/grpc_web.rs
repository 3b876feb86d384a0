//! Reads the status of a gRPC-Web response, which is in its headers or in the last frame of its body.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderName, header};

use super::grpc;

/// Flags of a frame: it has the trailers; it is compressed.
const TRAILERS: u8 = 0x80;
const COMPRESSED: u8 = 0x01;
/// Trailers that are read.
const MAX_TRAILERS: usize = 1_024;

/// Returns the fields with the status of a call, and whether a message came before them. They are its headers, or else
/// the trailers in its whole body, if that is at hand. `None` for another kind of response, and if they cannot be read.
pub(crate) fn status_fields(headers: &HeaderMap, body: Option<&[u8]>) -> Option<(HeaderMap, bool)> {
    let format = grpc::web_format(headers)?;
    if headers.contains_key(grpc::STATUS) {
        return Some((headers.clone(), false));
    }
    let is_plain = headers.get(header::CONTENT_ENCODING).is_none_or(|coding| coding == "identity");
    let body = body.filter(|_| is_plain)?;
    match format {
        grpc::WebFormat::Binary => in_frames(body),
        grpc::WebFormat::Text => in_frames(&from_text(body)?),
    }
}

fn in_frames(mut body: &[u8]) -> Option<(HeaderMap, bool)> {
    let mut has_message = false;
    while let Some(([flags, _, _, _, _, data @ ..], rest)) =
        grpc::first_message(body).and_then(|end| body.split_at_checked(end))
    {
        if flags & TRAILERS != 0 {
            return (flags & COMPRESSED == 0).then(|| (parse_trailers(data), has_message));
        }
        (body, has_message) = (rest, true);
    }
    Some((HeaderMap::new(), has_message))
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
fn parse_trailers(trailers: &[u8]) -> HeaderMap {
    let lines = trailers.split(|byte| *byte == b'\n').filter_map(|line| str::from_utf8(line).ok()?.split_once(':'));
    // A map panics at 32,768 names, and a status is among the first few.
    let fields =
        lines.filter_map(|(name, value)| Some((name.trim().parse::<HeaderName>().ok()?, value.trim().parse().ok()?)));
    fields.take(MAX_TRAILERS).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    fn code_of(read: Option<(HeaderMap, bool)>) -> Option<i64> {
        read.map(|(fields, _)| grpc::status(&fields).unwrap_or(tonic::Code::Unknown) as i64)
    }

    #[test]
    fn every_case_of_the_vectors_has_its_status() {
        let vectors: Value = serde_json::from_str(include_str!("../../../conformance/vectors/grpc-web.json")).unwrap();
        for case in vectors["cases"].as_array().unwrap() {
            let lines: Vec<(String, String)> = serde_json::from_value(case["headers"].clone()).unwrap();
            let line = |(name, value): &(String, String)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
            let body = STANDARD.decode(case["body_base64"].as_str().unwrap()).unwrap();
            let read = status_fields(&lines.iter().map(line).collect(), Some(&body));
            assert_eq!(code_of(read), case["code"].as_i64(), "{}", case["name"]);
        }
    }

    proptest! {
        #[test]
        fn the_status_is_found_after_any_messages_in_both_formats(
            messages in prop::collection::vec(any::<Vec<u8>>(), 0..4),
            code in 0..=16_i32,
        ) {
            let frame = |flags: u8, data: &[u8]| [&[flags][..], &(data.len() as u32).to_be_bytes(), data].concat();
            let mut frames: Vec<_> = messages.iter().map(|message| frame(0, message)).collect();
            frames.push(frame(TRAILERS, format!("grpc-status:{code}\r\n").as_bytes()));
            let text: String = frames.iter().map(|frame| STANDARD.encode(frame)).collect();
            let read = in_frames(&frames.concat());
            prop_assert_eq!(read.as_ref().map(|(_, has_message)| *has_message), Some(!messages.is_empty()));
            prop_assert_eq!(code_of(read), Some(code.into()));
            prop_assert_eq!(from_text(text.as_bytes()), Some(frames.concat()));
        }
    }
}
