//! The JSON of a question and of its answer. `docs/guides/checks.md` describes both.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use holdfast_client::proto::v1;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::region::calls::OperatorVerdict;
use crate::region::keys::checks::Question;
use crate::serving::api::decode;
use crate::storage::codec::pb;

const CONTENT_TYPE: &str = "content-type";

/// Unknown members are refused: the JSON of another API, or a misspelt `body`, must not settle a key.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Answer {
    verdict: Verdict,
    response: Option<Response>,
}

#[derive(serde::Deserialize)]
#[serde(rename_all = "snake_case")]
enum Verdict {
    Executed,
    NotExecuted,
    Unknown,
}

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Response {
    status: u32,
    headers: Option<BTreeMap<String, String>>,
    /// Raw, so that large numbers and the order of members stay as the service has written them.
    body: Option<Box<RawValue>>,
    body_base64: Option<String>,
}

pub(super) fn question_json(question: &Question, now_unix_ms: u64) -> String {
    let question = json!({
        "tenant": question.key.tenant.as_str(),
        "key": question.key.key.as_str(),
        "endpoint": question.endpoint.as_str(),
        "path": question.path,
        "correlation_id": question.correlation_id,
        "cause": question.cause,
        "attempt": question.attempt,
        "fencing_token": question.token.to_string(),
        "began_at_unix_ms": question.began_at.unix_ms(),
        "asked_at_unix_ms": now_unix_ms,
        "delivery": question.delivery.as_ref().map(delivery_json),
    });
    question.to_string()
}

/// Returns the verdict, or `None` if the service cannot tell.
///
/// # Errors
/// Why the bytes are no answer. The message has nothing of them, because they may be personal data.
pub(super) fn parse_answer(bytes: &[u8], max_body_bytes: usize) -> Result<Option<OperatorVerdict>, String> {
    let answer: Answer = serde_json::from_slice(bytes).map_err(|error| {
        format!(
            "its body is no answer, at line {}, column {}: send JSON with only `verdict` (executed, not_executed or \
             unknown) and `response` (status, headers, body)",
            error.line(),
            error.column()
        )
    })?;
    match (answer.verdict, answer.response) {
        (Verdict::Executed, Some(response)) => {
            let envelope = decode::envelope(response.into_envelope()?, max_body_bytes);
            Ok(Some(OperatorVerdict::Executed(envelope.map_err(|error| error.to_string())?)))
        }
        (Verdict::Executed, None) => Err("the verdict executed has no `response`: add what retries get".to_owned()),
        (Verdict::NotExecuted, None) => Ok(Some(OperatorVerdict::NotExecuted)),
        (Verdict::Unknown, None) => Ok(None),
        (Verdict::NotExecuted | Verdict::Unknown, Some(_)) => {
            Err("only the verdict executed has a `response`: omit it".to_owned())
        }
    }
}

fn delivery_json(delivery: &pb::Delivery) -> Value {
    let mut headers = BTreeMap::<&str, String>::new();
    for header in &delivery.headers {
        let value = String::from_utf8_lossy(&header.value);
        headers.entry(&header.name).and_modify(|all| *all = format!("{all}, {value}")).or_insert_with(|| value.into());
    }
    let body = BASE64_STANDARD.encode(&delivery.body);
    json!({ "method": delivery.method, "path": delivery.path, "headers": headers, "body_base64": body })
}

impl Response {
    fn into_envelope(self) -> Result<v1::Envelope, String> {
        let headers = self.headers.into_iter().flatten().map(|(name, value)| (name.to_ascii_lowercase(), value));
        let mut headers = BTreeMap::from_iter(headers);
        let body = match (self.body, self.body_base64) {
            (Some(_), Some(_)) => return Err("the response has `body` and `body_base64`: send one".to_owned()),
            (Some(raw), None) => serde_json::from_str::<String>(raw.get()).map_or_else(
                |_| {
                    headers.entry(CONTENT_TYPE.to_owned()).or_insert_with(|| "application/json".to_owned());
                    raw.get().into()
                },
                String::into_bytes,
            ),
            (None, Some(text)) => BASE64_STANDARD.decode(text).map_err(|_| "`body_base64` is not base64".to_owned())?,
            (None, None) => Vec::new(),
        };
        let headers = headers.into_iter().map(|(name, value)| v1::Header { name, value: value.into() }).collect();
        Ok(v1::Envelope { status: self.status, headers, body: body.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(response: &str) -> String {
        let answer = format!(r#"{{"verdict":"executed","response":{response}}}"#);
        let Ok(Some(OperatorVerdict::Executed(stored))) = parse_answer(answer.as_bytes(), 64) else {
            return "refused".to_owned();
        };
        format!("{} {:?} {:?}", stored.status, stored.headers, stored.body)
    }

    #[test]
    fn a_response_is_stored_as_the_service_has_written_it() {
        for (response, expected) in [
            (r#"{"status":204}"#, r#"204 [] b"""#),
            (r#"{"status":200,"body":"a\nb","headers":{"X-A":"1"}}"#, r#"200 [("x-a", b"1")] b"a\nb""#),
            (r#"{"status":200,"body_base64":"/w=="}"#, r#"200 [] b"\xff""#),
            (
                r#"{"status":201,"body":[12345678901234567890123, 1.10]}"#,
                r#"201 [("content-type", b"application/json")] b"[12345678901234567890123, 1.10]""#,
            ),
            (r#"{"status":99}"#, "refused"),
            (r#"{"status":200,"bdoy":"a"}"#, "refused"),
            (r#"{"status":200,"body":"a","body_base64":"YQ=="}"#, "refused"),
            (r#"{"status":200,"headers":{"a":"1\r\nb: 2"}}"#, "refused"),
            (&format!(r#"{{"status":200,"body":"{}"}}"#, "a".repeat(65)), "refused"),
        ] {
            assert_eq!(stored(response), expected);
        }
    }

    #[test]
    fn only_a_whole_answer_counts() {
        assert_eq!(parse_answer(br#"{"verdict":"not_executed"}"#, 1), Ok(Some(OperatorVerdict::NotExecuted)));
        assert_eq!(parse_answer(br#"{"verdict":"unknown","response":null}"#, 1), Ok(None));
        for body in [
            "",
            "OK",
            "{}",
            "null",
            "<html>Sign in</html>",
            r#"{"status":"ok"}"#,
            r#"{"verdict":false}"#,
            r#"{"verdict":"executed"}"#,
            r#"{"verdict":"not_executed","response":{"status":201}}"#,
            r#"{"verdict":"not_executed","error":"the database is down"}"#,
            r#"{"verdict":"executed","verdict":"not_executed"}"#,
            r#"{"verdict":"not_executed""#,
        ] {
            assert!(parse_answer(body.as_bytes(), 1).is_err(), "{body}");
        }
    }
}
