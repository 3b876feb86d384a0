//! What the responses of a service prove. Pure functions.
//!
//! Only the header `Idempotency-Status` shows whether a request was executed. Equal bodies do not: a PUT that has run
//! twice answers the same both times.

use std::fmt;

use holdfast_client::http::{Refusal, SERVICE_CODES};
use http::{StatusCode, header};

use super::report::{Diagnosis, NotPassed};
use crate::cli::origin::Response;

const STATUSES: [&str; 6] = ["executed", "replayed", "released", "unknown", "unrecorded", "unprotected"];

pub(super) const SEPARATE_STORES: Diagnosis = Diagnosis::new(
    "the instances do not share their keys: each has an embedded store, or another cluster, tenant or scope. Or a proxy \
     changes the key or the scope for each request",
    "give all instances the same nodes, tenant and scope, and none --embedded",
);
pub(super) const CANCELLED: Diagnosis = Diagnosis::new(
    "the framework cancels the handler or the middleware when the caller leaves, so the response is not stored",
    "do not tie the handler's work to the caller's connection",
);
const CACHED: Diagnosis = Diagnosis::new(
    "a cache in front of Holdfast answers writes, so a new order may get the response of an earlier one",
    "let the cache pass POST and PATCH",
);
const COPIED: Diagnosis = Diagnosis::new(
    "a cache in front of Holdfast has repeated the response. Or it ran again, because each instance has an embedded \
     store, or another cluster, tenant or scope",
    "let caches pass POST and PATCH. Give all instances the same nodes, tenant and scope, and none --embedded",
);
const BYPASSED: Diagnosis = Diagnosis::new(
    "a proxy drops the header Idempotency-Key, the stage is `off` or `observe`, or no gateway or middleware is on this path",
    "let proxies pass all Idempotency-* headers in both directions, and check the address, the route and its stage",
);
const OTHER_CALLER: Diagnosis = Diagnosis::new(
    "the retry has another host name than the first request, or a proxy adds a header that differs each time",
    "give callers a scope, or set shared_keys if all callers are one: see docs/guides/scopes.md",
);
const KEY_DROPPED: Diagnosis = Diagnosis::new(
    "a proxy drops the header Idempotency-Key, or the service takes the key from another place",
    "let the proxy pass that header on, or write {{$uuid}} where the key belongs",
);
const NOT_STORED: Diagnosis = Diagnosis::new(
    "this status is not stored, or the handler sets a disposition",
    "list the status in `response.statuses` of the policy, and in `statuses` of the route",
);
const TOO_LARGE: Diagnosis = Diagnosis::new(
    "the response is streamed, or it or the request is too large. A retry is not executed, but gets no response",
    "see docs/reference/errors/replay-unavailable.md",
);
const UNSTABLE_FINGERPRINT: Diagnosis = Diagnosis::new(
    "equal requests arrive as different ones: under two endpoint names, or with a compared header that a proxy changes",
    "give all instances the same routes, and check `fingerprint.headers` of the policy",
);
const ALTERED: Diagnosis = Diagnosis::new(
    "something in front of Holdfast changes responses, or the policy omits a part of them",
    "move that step behind the middleware, and check `response` of the policy. With --address, `leave_out` is accepted",
);

impl Response {
    /// The `Idempotency-Status`, or the code of a refusal. Empty if Holdfast has left no mark. Only known words are
    /// returned, because the result is printed.
    pub(super) fn verdict(&self) -> &'static str {
        let status = self.headers.get("idempotency-status");
        let status = STATUSES.into_iter().find(|known| status.is_some_and(|status| status == known));
        let code = || {
            let problem =
                serde_json::from_slice::<serde_json::Value>(&self.body).ok().filter(|_| self.status.as_u16() >= 400)?;
            let code = problem.get("code")?.as_str()?;
            Refusal::CODES.iter().chain(SERVICE_CODES).copied().find(|known| *known == code)
        };
        status.or_else(code).unwrap_or_default()
    }

    fn has_run(&self) -> bool {
        match self.verdict() {
            "" => self.status.is_success(),
            verdict => matches!(verdict, "executed" | "unrecorded" | "unprotected"),
        }
    }

    /// A cache repeats `Idempotency-Status: executed` with the rest of the first response.
    fn is_from_cache(&self) -> bool {
        let is_hit = |(name, value): (&http::HeaderName, &http::HeaderValue)| {
            name.as_str().contains("cache") && String::from_utf8_lossy(value.as_bytes()).to_lowercase().contains("hit")
        };
        self.headers.get(header::AGE).is_some_and(|age| age != "0") || self.headers.iter().any(is_hit)
    }

    /// The result of a step that got this response, which shows neither protection nor its absence.
    pub(super) fn proves_nothing(&self) -> NotPassed {
        let advice = match (self.status.as_u16(), self.verdict()) {
            (_, "unprotected" | "unrecorded" | "store-unavailable" | "in-doubt") => {
                return NotPassed::Unavailable(format!("{self}: the service does not get through to its store"));
            }
            (_, "tenant-missing") => "add the header that names the caller",
            (_, "store-refused") => "check the tenant and the access token of the service",
            (401 | 403, _) => "give the request valid credentials",
            (300..=399, _) => "redirects are not followed: write the final URL, and valid credentials",
            (408 | 429 | 500.., _) | (_, "in-progress") => {
                return NotPassed::Unavailable(format!("{self}: the service does not serve the request now"));
            }
            (_, "replayed" | "key-reused") => {
                "its key is not new: write {{$uuid}} where the service takes the key from"
            }
            _ => "write a request that succeeds each time, with {{$uuid}} for what has to be unique",
        };
        NotPassed::Unproven(format!("{self} proves nothing: {advice}"))
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.verdict() {
            "" => write!(f, "{} without Idempotency-Status", self.status.as_u16()),
            verdict => write!(f, "{} {verdict}", self.status.as_u16()),
        }
    }
}

/// Passes if the first request of a key has succeeded, and its response is stored.
pub(super) fn first(response: &Response) -> Result<(), NotPassed> {
    let is_success = response.status.is_success();
    // A form answers with a redirect to its result.
    let is_result = is_success || matches!(response.status, StatusCode::FOUND | StatusCode::SEE_OTHER);
    Err(match response.verdict() {
        "executed" if is_result => return Ok(()),
        "" if is_success => {
            BYPASSED.after(format!("{response}: the request has run unprotected, and so would each retry"))
        }
        "key-missing" => KEY_DROPPED.after(format!("{response}, although the request has a key")),
        "released" | "unknown" if is_result => NOT_STORED.after(response.to_string()),
        _ => response.proves_nothing(),
    })
}

/// Passes if a retry was not executed. `diagnosis` explains a second execution in this step.
pub(super) fn not_executed(retry: &Response, diagnosis: Diagnosis) -> Result<(), NotPassed> {
    let again = || format!("the retry RAN AGAIN: {retry}");
    Err(match retry.verdict() {
        "replayed" | "replay-unavailable" => return Ok(()),
        "executed" if retry.is_from_cache() => CACHED.after(format!("the retry got {retry} from a cache")),
        "executed" | "released" | "unknown" | "unrecorded" => diagnosis.after(again()),
        "unprotected" => Diagnosis::new(
            "the service does not get through to its store, and fails open",
            "check its nodes, and set fail = \"closed\"",
        )
        .after(again()),
        "" if retry.status.is_success() => BYPASSED.after(again()),
        "outcome-unknown" => diagnosis.after(format!("the retry got {retry}: the key is held until you resolve it")),
        "key-missing" => KEY_DROPPED.after(format!("the retry got {retry}")),
        "key-reused" => UNSTABLE_FINGERPRINT.after(format!("the retry got {retry}")),
        "other-caller" => OTHER_CALLER.after(format!("the retry got {retry}")),
        _ => retry.proves_nothing(),
    })
}

/// Passes if a retry got the first response. `is_filtered` says that the policy omits parts of it on purpose.
pub(super) fn replay(first: &Response, retry: &Response, is_filtered: bool) -> Result<(), NotPassed> {
    // Not every cache marks its hits, and two executions within a second can have equal responses.
    let is_copy = first.headers == retry.headers && first.body == retry.body && !retry.is_from_cache();
    if is_copy && retry.verdict() == "executed" {
        return Err(COPIED.after(format!("the retry got {retry}, with the same headers and body as the first request")));
    }
    not_executed(retry, SEPARATE_STORES)?;
    let differs = |name: header::HeaderName| first.headers.get(&name) != retry.headers.get(&name);
    let part = match retry.verdict() {
        _ if is_filtered => return Ok(()),
        "replay-unavailable" => return Err(TOO_LARGE.after(format!("the retry got {retry}"))),
        _ if first.status != retry.status => "status",
        _ if first.body != retry.body => "body",
        _ if differs(header::CONTENT_TYPE) => "Content-Type",
        _ if differs(header::LOCATION) => "Location",
        _ => return Ok(()),
    };
    Err(ALTERED.after(format!("the replay has another {part} than the first response")))
}

/// Passes unless several requests with one key were executed.
pub(super) fn one_run(responses: &[Response]) -> Result<(), NotPassed> {
    let runs = Vec::from_iter(responses.iter().filter(|response| response.has_run()));
    if runs.len() <= 1 {
        return Ok(());
    }
    // A cache, or an instance without Holdfast or without its store, is a likelier cause than a second store.
    let mut telling = runs.iter().filter(|run| run.verdict() != "executed" || run.is_from_cache());
    telling.try_for_each(|run| not_executed(run, SEPARATE_STORES))?;
    Err(SEPARATE_STORES.after(format!("{} of {} requests with one key RAN", runs.len(), responses.len())))
}

/// Passes if one of several concurrent requests was executed, and all others got its response or were told to wait.
pub(super) fn concurrent(responses: &[Response], is_filtered: bool) -> Result<(), NotPassed> {
    one_run(responses)?;
    let (runs, mut others): (Vec<_>, Vec<_>) = responses.iter().partition(|response| response.has_run());
    let executed = runs.first().copied().or(responses.first()).expect("the step has sent requests");
    first(executed)?;
    others.retain(|other| other.verdict() != "in-progress");
    // A failed attempt frees its key for the next one, which is no fault of the protection.
    match others.iter().find(|other| matches!(other.verdict(), "released" | "unknown")) {
        Some(failed) => Err(failed.proves_nothing()),
        None => others.iter().try_for_each(|other| replay(executed, other, is_filtered)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// From a text such as `201 executed`, which may go on with a body.
    fn response(text: &str) -> Response {
        let mut words = text.split(' ');
        let mut response = Response { status: words.next().unwrap().parse().unwrap(), ..Response::default() };
        match words.next() {
            Some(status) if STATUSES.contains(&status) => {
                response.headers.insert("idempotency-status", status.parse().unwrap());
                response.body = String::from_iter(words).into();
            }
            code => response.body = serde_json::json!({ "code": code }).to_string().into(),
        }
        response
    }

    #[test]
    fn a_response_that_a_cache_repeats_is_not_called_a_second_execution() {
        let (first, mut hit) = (response("201 executed a"), response("201 executed a"));
        let judged = |retry: &Response| format!("{:?}", replay(&first, retry, false));
        assert!(judged(&hit).contains("a cache in front") && !judged(&hit).contains("RAN AGAIN"));
        hit.headers.insert("x-cache-status", "HIT".parse().unwrap());
        assert!(judged(&hit).contains("from a cache"));
        assert!(judged(&response("201 executed b")).contains("RAN AGAIN"));
    }

    #[test]
    fn only_one_successful_execution_with_its_replays_passes() {
        for (responses, expected) in [
            ("201 replayed a, 201 executed a, 409 in-progress", "Ok"),
            ("303 executed, 303 replayed", "Ok"),
            ("201 executed a, 201 executed a", "embedded store"),
            ("201, 201", "no gateway or middleware"),
            ("201 executed, 201 unprotected", "fails open"),
            ("201 executed a, 201 replayed b", "another body"),
            ("201 executed, 409 key-reused", "two endpoint names"),
            ("201 executed, 409 replay-unavailable", "too large"),
            ("400 key-missing", "drops the header"),
            ("202 released", "not stored"),
            ("404 executed, 404 replayed", "Unproven"),
            ("401 s3cr3t", "Unproven(\"401 without"),
            ("302", "Unproven"),
            ("201 replayed, 201 replayed", "Unproven"),
            ("500 released, 201 executed", "Unavailable"),
            ("201 executed, 429", "Unavailable"),
        ] {
            let result = format!("{:?}", concurrent(&Vec::from_iter(responses.split(", ").map(response)), false));
            assert!(result.contains(expected), "{responses}: {result}");
        }
    }
}
