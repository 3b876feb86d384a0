//! Documentation pages for the errors that services return which are protected by the layer or the gateway. A node
//! serves them with its own, so that the `type` of those problems can link here.

/// Declares the pages, each by its code.
macro_rules! pages {
    ($($code:literal)*) => {
        &[$(($code, include_str!(concat!("../../../../docs/reference/errors/", $code, ".md")))),*]
    };
}

/// Codes and pages, without those that a node itself returns too.
static PAGES: &[(&str, &str)] = pages! {
    "key-missing" "tenant-missing" "request-unreadable" "request-timeout" "other-caller" "handler-failed" "key-reused"
    "in-progress" "outcome-unknown" "in-doubt" "superseded" "store-refused" "key-expired" "rate-limited" "quota-exceeded"
    "replay-unavailable" "route-unknown" "request-refused" "tunnel-refused" "upstream-unreachable" "upstream-timeout"
    "upstream-broken" "gateway-overloaded" "saga-suspended" "saga-refused" "compensation-failed" "body-consumed"
    "signature-invalid"
};

/// Returns the page of a code.
pub(super) fn find(code: &str) -> Option<&'static str> {
    PAGES.iter().find(|(known, _)| *known == code).map(|(_, page)| *page)
}

#[cfg(test)]
mod tests {
    use holdfast_client::http::{Refusal, SERVICE_CODES};

    use super::*;
    use crate::serving::api::error::Code;

    #[test]
    fn every_code_of_a_protected_service_has_one_page() {
        let codes = [&Refusal::CODES[..], SERVICE_CODES].concat();
        for code in &codes {
            assert_eq!(Code::parse(code).is_none(), find(code).is_some(), "{code}");
        }
        assert!(PAGES.iter().all(|(code, _)| codes.contains(code)));
    }
}
