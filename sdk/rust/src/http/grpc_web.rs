//! Reads the status of a gRPC-Web response, which is in its headers or in the last frame of its body.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderName, header};
use tonic::Code;

use super::disposition::Ending;
use super::grpc;
use super::rules::Rules;

/// Flags of a frame: it has the trailers; it is compressed.
const TRAILERS: u8 = 0x80;
const COMPRESSED: u8 = 0x01;

/// The status of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WebStatus {
    code: Code,
    /// Whether the handler has run, whatever the code states: a message precedes the status, or that is the refusal of a
    /// service which the handler has called.
    has_run: bool,
}

impl WebStatus {
    /// Reads the status from the headers, or else from the whole body if that is at hand. `None` for another kind of
    /// response, and for one that cannot be read.
    pub(crate) fn read(headers: &HeaderMap, body: Option<&[u8]>) -> Option<Self> {
        let format = grpc::web_format(headers)?;
        if headers.contains_key(grpc::STATUS) {
            return Some(Self::in_fields(headers, false));
        }
        let is_plain = headers.get(header::CONTENT_ENCODING).is_none_or(|coding| coding == "identity");
        let body = body.filter(|_| is_plain)?;
        match format {
            grpc::WebFormat::Binary => Self::in_frames(body),
            grpc::WebFormat::Text => Self::in_frames(&from_text(body)?),
        }
    }

    /// What the status means for the key.
    pub(crate) fn ending(self, rules: &Rules) -> Ending {
        match (self.code, self.has_run) {
            // In gRPC these release the key. Handlers that were written for 0.7.0 may return them after an effect.
            (Code::FailedPrecondition, _) => Ending::Stored,
            (Code::Aborted | Code::ResourceExhausted, _) => Ending::of_code(Code::Unknown, rules),
            (code, true) => Ending::of_late_code(code, rules),
            (code, false) => Ending::of_code(code, rules),
        }
    }

    fn in_frames(mut body: &[u8]) -> Option<Self> {
        let mut has_message = false;
        while let Some(([flags, _, _, _, _, data @ ..], rest)) =
            grpc::first_message(body).and_then(|end| body.split_at_checked(end))
        {
            if flags & TRAILERS != 0 {
                return (flags & COMPRESSED == 0).then(|| Self::in_fields(&trailers(data), has_message));
            }
            (body, has_message) = (rest, true);
        }
        Some(Self::in_fields(&HeaderMap::new(), has_message))
    }

    fn in_fields(fields: &HeaderMap, has_message: bool) -> Self {
        // Clients treat a call without a status as failed.
        let code = grpc::status(fields).unwrap_or(Code::Unknown);
        Self { code, has_run: has_message || grpc::is_passed_on_refusal(fields) }
    }
}

/// Decodes base64. A server pads each part that it flushes, so padding may be anywhere.
fn from_text(text: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    for group in text.chunks(4) {
        STANDARD.decode_vec(group, &mut bytes).ok()?;
    }
    Some(bytes)
}

/// Reads the fields of a status from trailers that are written like the headers of HTTP/1.1.
fn trailers(frame: &[u8]) -> HeaderMap {
    let mut fields = HeaderMap::new();
    for (name, value) in
        frame.split(|byte| *byte == b'\n').filter_map(|line| str::from_utf8(line).ok()?.split_once(':'))
    {
        let known = grpc::STORED_TRAILERS.into_iter().find(|known| known.eq_ignore_ascii_case(name.trim()));
        if let (Some(name), Ok(value)) = (known, value.trim().parse()) {
            fields.entry(HeaderName::from_static(name)).or_insert(value);
        }
    }
    fields
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    #[test]
    fn every_case_of_the_vectors_has_its_status() {
        let vectors: Value = serde_json::from_str(include_str!("../../../conformance/vectors/grpc-web.json")).unwrap();
        for case in vectors["cases"].as_array().unwrap() {
            let lines: Vec<(String, String)> = serde_json::from_value(case["headers"].clone()).unwrap();
            let line = |(name, value): &(String, String)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
            let body = STANDARD.decode(case["body_base64"].as_str().unwrap()).unwrap();
            let read = WebStatus::read(&lines.iter().map(line).collect(), Some(&body));
            let expected =
                case["code"].as_i64().map(|code| (code, case["has_message"] == true || case["is_passed_on"] == true));
            assert_eq!(read.map(|read| (read.code as i64, read.has_run)), expected, "{}", case["name"]);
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
            let expected = Some(WebStatus { code: Code::from_i32(code), has_run: !messages.is_empty() });
            prop_assert_eq!(WebStatus::in_frames(&frames.concat()), expected);
            prop_assert_eq!(from_text(text.as_bytes()), Some(frames.concat()));
        }
    }
}
