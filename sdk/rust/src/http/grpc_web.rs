//! Reads the status of a gRPC-Web response, which is in its headers or in the last frame of its body.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderName, header};
use tonic::Code;

use super::disposition::Ending;
use super::grpc::{self, Meaning};
use super::rules::{OnLapse, Rules};

/// Flags of a frame: it has the trailers; it is compressed.
const TRAILERS: u8 = 0x80;
const COMPRESSED: u8 = 0x01;

/// The status of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WebStatus(Code);

impl WebStatus {
    /// Reads the status from the headers, or else from the whole body if that is at hand. `None` for another kind of
    /// response, and for one that cannot be read.
    pub(crate) fn read(headers: &HeaderMap, body: Option<&[u8]>) -> Option<Self> {
        let format = grpc::web_format(headers)?;
        if headers.contains_key(grpc::STATUS) {
            return Some(Self::in_fields(headers));
        }
        let is_plain = headers.get(header::CONTENT_ENCODING).is_none_or(|coding| coding == "identity");
        let body = body.filter(|_| is_plain)?;
        match format {
            grpc::WebFormat::Binary => Self::in_frames(body),
            grpc::WebFormat::Text => Self::in_frames(&from_text(body)?),
        }
    }

    /// What the status means for the key, which it never releases. Holdfast 0.7.0 stored every gRPC-Web response, so
    /// handlers may return any status after an effect.
    pub(crate) fn ending(self, rules: &Rules) -> Ending {
        let is_refusal = matches!(self.0, Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented);
        let is_stored = match grpc::meaning(self.0) {
            Meaning::Outcome | Meaning::Precondition => true,
            // Under `hold` a failure needs a person, and any caller without credentials could cause one.
            Meaning::NotExecuted if is_refusal => rules.on_lapse() == OnLapse::Hold,
            Meaning::NotExecuted | Meaning::Failure => rules.profile().stores_failures(),
        };
        if is_stored { Ending::Stored } else { Ending::of_unknown_effect(rules) }
    }

    fn in_frames(mut body: &[u8]) -> Option<Self> {
        while let Some(([flags, _, _, _, _, data @ ..], rest)) =
            grpc::first_message(body).and_then(|end| body.split_at_checked(end))
        {
            if flags & TRAILERS != 0 {
                return (flags & COMPRESSED == 0).then(|| Self::in_fields(&status_field(data)));
            }
            body = rest;
        }
        Some(Self::in_fields(&HeaderMap::new()))
    }

    fn in_fields(fields: &HeaderMap) -> Self {
        // Clients treat a call without a status as failed.
        Self(grpc::status(fields).unwrap_or(Code::Unknown))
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

/// Finds the status in trailers that are written like the headers of HTTP/1.1.
fn status_field(trailers: &[u8]) -> HeaderMap {
    trailers
        .split(|byte| *byte == b'\n')
        .filter_map(|line| str::from_utf8(line).ok()?.split_once(':'))
        .filter(|(name, _)| name.trim().eq_ignore_ascii_case(grpc::STATUS))
        .find_map(|(_, value)| value.trim().parse().ok())
        .map(|value| (HeaderName::from_static(grpc::STATUS), value))
        .into_iter()
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;

    use super::super::{OnFailure, Profile, Severity};
    use super::*;

    #[test]
    fn every_case_of_the_vectors_has_its_status() {
        let vectors: Value = serde_json::from_str(include_str!("../../../conformance/vectors/grpc-web.json")).unwrap();
        for case in vectors["cases"].as_array().unwrap() {
            let lines: Vec<(String, String)> = serde_json::from_value(case["headers"].clone()).unwrap();
            let line = |(name, value): &(String, String)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
            let body = STANDARD.decode(case["body_base64"].as_str().unwrap()).unwrap();
            let read = WebStatus::read(&lines.iter().map(line).collect(), Some(&body));
            assert_eq!(read.map(|WebStatus(code)| code as i64), case["code"].as_i64(), "{}", case["name"]);
        }
    }

    #[test]
    fn no_code_releases_the_key() {
        let (high, critical) = (Rules::of(Severity::High), Rules::of(Severity::Critical));
        let endings = |rules: &Rules| -> String {
            let letter = |code| match WebStatus(Code::from_i32(code)).ending(rules) {
                Ending::Stored => 's',
                Ending::Released => 'r',
                Ending::Failed => 'f',
                Ending::Lapses => 'l',
            };
            (0..=16).map(letter).collect()
        };
        // From OK to UNAUTHENTICATED, in numerical order.
        assert_eq!(endings(&high), "sffsfssffsfsfffff");
        assert_eq!(endings(&critical), "sllslssslslssllls");
        assert_eq!(endings(&high.clone().with_on_failure(OnFailure::Release)), "sffsfssffsfsfffff");
        assert_eq!(endings(&critical.with_on_failure(OnFailure::Release)), "sllslssslslssllls");
        assert_eq!(endings(&high.with_profile(Profile::Stripe)), "sssssssfssssfsssf");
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
            prop_assert_eq!(WebStatus::in_frames(&frames.concat()), Some(WebStatus(Code::from_i32(code))));
            prop_assert_eq!(from_text(text.as_bytes()), Some(frames.concat()));
        }
    }
}
