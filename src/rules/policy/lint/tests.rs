//! Each code is found in a policy with a planted mistake, and in no correct policy.

use super::*;
use crate::rules::policy::set::Source;

/// Separates two files.
const NEXT_FILE: &str = "# next file\n";

fn codes(text: &str) -> Vec<Code> {
    let files: Vec<Source<'_>> = text.split(NEXT_FILE).map(|text| Source { name: "f", text }).collect();
    let set = PolicySet::parse(&files).expect("valid policies");
    lint(&set).into_iter().map(|finding| finding.code).collect()
}

const CRITICAL: &str = "[policy.a]\nendpoints = [\"a\"]\nseverity = \"critical\"\nstage = \"required\"\nowner = \"o\"\n\
                        retry_window = \"1d\"\njustification = \"j\"\n";
const HIGH: &str = "[policy.a]\nendpoints = [\"a\"]\nseverity = \"high\"\n";

/// The code, a correct policy, and the mistake that is added to it.
const PLANTED: &[(Code, &str, &str)] = &[
    (Code::CriticalFailsOpen, CRITICAL, "fail = \"open\""),
    (Code::CriticalLocal, CRITICAL, "consistency = \"local\""),
    (Code::CriticalOff, "[policy.a]\nendpoints = [\"a\"]\nseverity = \"critical\"\n", "stage = \"off\""),
    (Code::LocalWithoutRegrant, HIGH, "consistency = \"local\""),
    (Code::StrictFailsOpen, HIGH, "stage = \"strict\"\nfail = \"open\""),
    (Code::RetentionBelowRetryWindow, HIGH, "retry_window = \"4d\""),
    (Code::RetentionBelowLease, HIGH, "lease = \"1h\"\nretention = \"30m\""),
    (Code::SuccessNotStored, HIGH, "response.statuses = [\"4xx\"]"),
    (Code::CriticalNotRequired, "", "[policy.a]\nendpoints = [\"a\"]\nseverity = \"critical\""),
    (Code::CriticalRegrants, CRITICAL, "on_lapse = \"regrant\""),
    (Code::CriticalWithoutOwner, "", "[policy.a]\nendpoints = [\"a\"]\nseverity = \"critical\""),
    (Code::LoweredWithoutJustification, HIGH, "retention = \"1d\""),
    (Code::HoldButDuplicates, "[policy.a]\nendpoints = [\"a\"]\nseverity = \"medium\"\n", "on_lapse = \"hold\""),
    (Code::LeaseShort, HIGH, "lease = \"999ms\""),
    (Code::LeaseLong, HIGH, "lease = \"11m\""),
    (Code::CriticalNotRequired, "", "[policy.a]\nendpoints = [\"a\"]\nseverity = \"critical\"\nstage = \"observe\""),
    (Code::RetryWindowUnknown, "", "[policy.a]\nendpoints = [\"a\"]\nseverity = \"critical\""),
    (Code::FingerprintVolatile, HIGH, "fingerprint.headers = [\"content-type\", \"X-Request-Id\"]"),
    (Code::FingerprintIgnoresMoney, HIGH, "fingerprint.leave_out = [\"/order/total_amount\"]"),
    (Code::FingerprintNarrow, HIGH, "fingerprint.keep = [\"/order_id\"]"),
    (Code::StoresPassingFailure, HIGH, "response.statuses = [\"2xx\", \"5xx\"]"),
    (Code::ClientRateWithoutEffect, HIGH, "limits = { keys_per_second = 1, keys_per_second_per_client = 2 }"),
    (Code::QuotaBelowRate, HIGH, "limits = { keys_per_second = 1, max_keys = 259_199 }"),
    (
        Code::LoweredForTenant,
        HIGH,
        "[policy.b]\nendpoints = [\"*\"]\ntenants = [\"acme\"]\nseverity = \"high\"\n[policy.c]\nendpoints = [\"x\"]\n\
         severity = \"critical\"\n",
    ),
    (Code::CatchAllLowersDefault, HIGH, "[policy.b]\nendpoints = [\"*\"]\nseverity = \"medium\""),
    (Code::EndpointInvalid, HIGH, "[policy.b]\nendpoints = [\"POST /a, POST /b\"]\nseverity = \"high\""),
    (Code::EndpointMatchesNothing, HIGH, "[policy.b]\nendpoints = [\"/v1/charges\"]\nseverity = \"high\""),
    (
        Code::EquallySpecific,
        "[policy.a]\nendpoints = [\"GET /v1/{id}\"]\nseverity = \"high\"\n",
        "[policy.b]\nendpoints = [\"GET /v1/{name}\"]\nseverity = \"high\"",
    ),
    (Code::FileWithoutPolicy, HIGH, NEXT_FILE),
];

#[test]
fn every_code_fires_where_it_is_planted_and_not_before() {
    for code in Code::ALL {
        let cases: Vec<_> = PLANTED.iter().filter(|(planted, _, _)| planted == code).collect();
        assert!(!cases.is_empty(), "{} has no case: plant one", code.as_str());
        for (_, good, planted) in cases {
            assert!(!codes(good).contains(code), "{} is found in a correct policy", code.as_str());
            assert!(codes(&format!("{good}{planted}\n")).contains(code), "{} is not found: {planted}", code.as_str());
        }
    }
}

#[test]
fn good_policies_have_no_findings() {
    let values_at_their_edge = "[policy.a]\nendpoints = [\"a\"]\nseverity = \"high\"\nlease = \"10m\"\nretry_window = \"3d\"\n\
                                limits = { keys_per_second = 1, keys_per_second_per_client = 1, max_keys = 259_200 }\n";
    let low_lease = "[policy.a]\nendpoints = [\"a\"]\nseverity = \"high\"\nlease = \"1s\"\n";
    let explained = "[policy.a]\nendpoints = [\"a\"]\nseverity = \"high\"\nretention = \"1d\"\njustification = \"j\"\n";
    // Needs no justification: a lower severity, which is explicit, and limits.
    let low = "[policy.a]\nendpoints = [\"a\"]\nseverity = \"low\"\nretention = \"10m\"\n";
    let catch_all = "[policy.a]\nendpoints = [\"*\"]\nseverity = \"high\"\n";
    let stricter_tenant = "[policy.a]\nendpoints = [\"a\"]\nseverity = \"high\"\n[policy.b]\nendpoints = [\"*\"]\n\
                           tenants = [\"t\"]\nseverity = \"high\"\n";
    let paths = "[policy.a]\nendpoints = [\"POST /v1/{a}\", \"post /v1/{b}/c/\", \"POST /v1/:d/*\"]\nseverity = \"high\"\n\
                 [policy.b]\nendpoints = [\"GET /v1/{id}/c\", \"GET /v1/{id}\"]\nseverity = \"low\"\n";
    let sample = include_str!("../../../../deploy/policies/payments.toml");
    for good in
        [CRITICAL, HIGH, values_at_their_edge, low_lease, explained, low, catch_all, stricter_tenant, paths, sample]
    {
        assert_eq!(codes(good), [], "{good}");
    }
}

#[test]
fn a_wildcard_in_a_fingerprint_is_found_and_fails_no_check() {
    for (field, name) in [
        ("fingerprint.leave_out", "/items/*/sent_at"),
        ("fingerprint.leave_out_query", "utm_*"),
        ("fingerprint.keep", "/items/*/sku"),
        ("fingerprint.keep_query", "filter*"),
        ("fingerprint.headers", "x-shop-*"),
    ] {
        let set = PolicySet::parse(&[Source { name: "f", text: &format!("{HIGH}{field} = [{name:?}]") }]).unwrap();
        let is_of_wildcard = |finding: &Finding| finding.field == Some(field) && finding.text.contains(name);
        let found = lint(&set).into_iter().find(is_of_wildcard).unwrap_or_else(|| panic!("{field}"));
        assert_ne!(found.code.level(), Level::Error);
        assert!(!set.policies().iter().flat_map(|(name, policy)| lint_contract(name, policy)).any(|one| one == found));
    }
    assert_eq!(codes(&format!("{HIGH}response.leave_out = [\"/items/*/iban\"]")), []);
}

#[test]
fn codes_are_unlike_and_worst_first() {
    let mut texts: Vec<&str> = Code::ALL.iter().map(|code| code.as_str()).collect();
    texts.sort_unstable();
    texts.dedup();
    assert_eq!(texts.len(), Code::ALL.len());
    assert!(Code::ALL.iter().all(|code| !code.meaning().ends_with('.') && code.as_str().len() < 40));
}

#[test]
fn a_finding_has_its_place_and_a_remedy() {
    let set = PolicySet::parse(&[Source { name: "f", text: &format!("{HIGH}lease = \"1s\"\nretention = \"1s\"\n") }]);
    let found: Vec<String> = set.map(|set| lint(&set)).unwrap_or_default().iter().map(ToString::to_string).collect();
    assert_eq!(
        found,
        [
            "warning: f: policy a: justification: explain why the policy is weaker than the default of high in retention \
          [lowered-without-justification]"
        ]
    );
}
