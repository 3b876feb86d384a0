//! Which endpoints a pattern matches, and where two patterns overlap.

use proptest::prelude::*;

use super::*;
use crate::rules::policy::path_tree::PathTree;

fn pattern(text: &str) -> Pattern {
    Pattern::parse(text).expect("a valid pattern")
}

#[test]
fn patterns() {
    let cases = [
        ("POST /v1/charges", "POST /v1/charges", true),
        ("POST /v1/charges", "POST /v1/charges/1", false),
        ("POST /v1/*", "POST /v1/", true),
        ("POST /v1/*", "POST /v1/a b/c", true),
        ("POST /v1/*", "GET /v1/a", false),
        ("*", "anything", true),
        ("* /v1/charges", "PUT /v1/charges", true),
        ("POST /*/refund", "POST /v1/charges/7/refund", true),
        // The text before and the text after the star do not overlap.
        ("aba*aba", "ababa", false),
        ("aba*aba", "abaaba", true),
    ];
    for (written, endpoint, expected) in cases {
        assert_eq!(pattern(written).matches(pattern(endpoint).as_endpoint()), expected, "{written} {endpoint}");
    }
    for (written, expected) in [("", "0 bytes"), ("a\tb", "0x09"), ("a*b*", "has 2 *"), ("**", "has 2 *")] {
        let message = Pattern::parse(written).err().map(|error| error.to_string()).unwrap_or_default();
        assert!(message.contains(expected), "{written}: {message}");
    }
}

/// Path parameters as OpenAPI, gateways and frameworks write them, and the requests that they match.
#[test]
fn a_name_in_a_path_is_one_segment() {
    let spellings =
        ["{accountId}", "{id}", "{account_id}", "{id:int}", ":id", ":accountId", "<id>", "<int:id>", "<account-id>"];
    for spelling in spellings {
        let pattern = pattern(&format!("POST /v1/accounts/{spelling}/charges"));
        for (endpoint, expected) in [
            ("POST /v1/accounts/42/charges", true),
            ("POST /v1/accounts/{id}/charges", true),
            ("POST /v1/accounts/{account}/charges", true),
            ("POST /v1/accounts/42/charges/", true),
            ("POST /v1/accounts//charges", false),
            ("POST /v1/accounts/4/2/charges", false),
            ("POST /v1/accounts/charges", false),
            ("POST /v1/accounts/42/charges/7", false),
            ("GET /v1/accounts/42/charges", false),
        ] {
            let endpoint = EndpointName::parse(endpoint).expect("a valid endpoint");
            assert_eq!(pattern.matches(&endpoint), expected, "{pattern} {endpoint}");
        }
    }
}

#[test]
fn a_name_may_be_a_part_of_a_segment() {
    for (written, endpoint, expected) in [
        ("POST /calls/{Sid}.json", "POST /calls/CA17.json", true),
        ("POST /calls/{Sid}.json", "POST /calls/{id}.json", true),
        ("POST /calls/{Sid}.json", "POST /calls/a.json.json", true),
        ("POST /calls/{Sid}.json", "POST /calls/.json", false),
        ("POST /calls/{Sid}.json", "POST /calls/CA17.xml", false),
        ("POST /calls/{Sid}.json", "POST /calls/CA17/notes.json", false),
        ("POST /jobs/{name}:cancel", "POST /jobs/7:cancel", true),
        ("POST /jobs/{name}:cancel", "POST /jobs/7:charge", false),
        ("POST /v{major}/repos/{owner}-{name}/hooks", "POST /v2/repos/a-b/hooks", true),
        ("POST /*/v{major}.json", "POST /a/b/v2.json", true),
        ("POST /*/v{major}.json", "POST /a/b/x2.json", false),
        ("POST /*/v{major}.json", "POST /a/b/v.json", false),
    ] {
        assert_eq!(pattern(written).matches(pattern(endpoint).as_endpoint()), expected, "{written} {endpoint}");
        assert_eq!(pattern(written).invalid_segment(), None);
    }
}

#[test]
fn what_makes_no_difference_is_not_compared() {
    let same = ["POST /v1/charges", "post /v1/charges", "Post  /v1/charges", " POST /v1/charges ", "POST /v1/charges/"];
    for (written, endpoint) in same.iter().flat_map(|one| same.iter().map(move |two| (one, two))) {
        assert!(pattern(written).matches(pattern(endpoint).as_endpoint()), "{written:?} {endpoint:?}");
    }
    for (written, endpoint, expected) in [
        ("post /v1/*", "POST /v1/a", true),
        ("POST /v1/accounts/{id}/*", "POST /v1/accounts/7/charges/8", true),
        ("POST /v1/accounts/{id}/*", "POST /v1/accounts/7", false),
        ("POST /v1/*/notes/{id}", "POST /v1/a/b/notes/7", true),
        ("POST /v1/*/notes/{id}", "POST /v1/a/b/notes/", false),
        ("POST /v1/{*rest}", "POST /v1/a/b", true),
        ("POST /", "POST /", true),
        ("POST /", "POST /a", false),
        // The case of a path counts, and so does that of a custom name.
        ("POST /V1/charges", "POST /v1/charges", false),
        ("charge", "CHARGE", false),
    ] {
        assert_eq!(pattern(written).matches(pattern(endpoint).as_endpoint()), expected, "{written} {endpoint}");
    }
}

/// Whether the pattern matched an endpoint before `{name}` stood for a segment.
fn matched_before(written: &str, endpoint: &str) -> bool {
    match written.split_once('*') {
        None => written == endpoint,
        Some((before, after)) => endpoint.strip_prefix(before).is_some_and(|rest| rest.ends_with(after)),
    }
}

fn seeded() -> ProptestConfig {
    ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(7), cases: 4_000, ..ProptestConfig::default() }
}

/// Paths of patterns, made of few characters so that they overlap often.
fn paths() -> impl Strategy<Value = String> {
    const SEGMENT: &str = "/([aB]{0,2}|[aB]?\\{a\\}[aB]?|:b|<a>)";
    proptest::string::string_regex(&format!("({SEGMENT}){{1,3}}[*]?({SEGMENT})?")).expect("a valid expression")
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn a_pattern_is_for_all_that_it_was_for(
        written in "[aB/ :{}<>]{0,6}[*]?[aB/ :{}<>]{1,6}", filled in "[aB/ ]{0,3}", other in "[aB/ :{}<>]{1,8}",
    ) {
        let filled = written.replacen('*', &filled, 1);
        for endpoint in [filled, other].iter().filter_map(|text| EndpointName::parse(text).ok()) {
            let is_kept = !matched_before(&written, endpoint.as_str()) || pattern(&written).matches(&endpoint);
            prop_assert!(is_kept, "{written:?} no longer matches {endpoint:?}");
        }
    }

    #[test]
    fn where_patterns_meet_is_an_endpoint_of_both(
        one in paths(), two in paths(),
        endpoint in "(/[aB]{0,3}){1,4}",
    ) {
        let (one, two) = (pattern(&one), pattern(&two));
        let met = one.overlap(&two);
        for sample in met.iter().map(Pattern::sample) {
            prop_assert!(one.matches(&sample) && two.matches(&sample), "{one} and {two} do not meet in {sample}");
        }
        let endpoint = EndpointName::parse(&endpoint).expect("a valid endpoint");
        let is_of_both = !one.is_name() && !two.is_name() && one.matches(&endpoint) && two.matches(&endpoint);
        prop_assert!(!is_of_both || !met.is_empty(), "{one} and {two} meet in {endpoint}");
    }
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn the_tree_finds_every_pattern_that_overlaps(texts in prop::collection::vec((paths(), "/?"), 1..6)) {
        let patterns = Vec::from_iter(texts.iter().map(|(path, end)| pattern(&format!("{path}{end}"))));
        let tree = PathTree::build(patterns.iter());
        for one in &patterns {
            let found = tree.candidates(one);
            prop_assert!(found.is_sorted_by(|a, b| a < b));
            for (place, two) in patterns.iter().enumerate() {
                prop_assert!(found.contains(&place) || (one != two && one.overlap(two).is_empty()), "{one} {two}");
            }
        }
    }
}

#[test]
fn the_tree_keeps_the_routes_of_a_large_api_apart() {
    for route in ["POST /v1/things-N", "POST /v1/things-N/*", "POST /v1/{account}/things-N/{id}"] {
        let patterns = Vec::from_iter((0..1_000).map(|number| pattern(&route.replace('N', &number.to_string()))));
        let tree = PathTree::build(patterns.iter());
        assert!(patterns.iter().enumerate().all(|(place, own)| tree.candidates(own) == [place]), "{route}");
    }
}

#[test]
fn overlaps() {
    let cases: [(&str, &str, &[&str]); 11] = [
        ("/a/{b}", "/{c}/d", &["/a/d"]),
        ("/{a}/b", "/*", &["/{a}/b"]),
        ("/{a}/c", "/b*", &["/b{id}/c"]),
        ("/a/{b}", "/a/b/{c}", &[]),
        ("/{a}/*", "*/b", &["/{id}/*/b", "/{id}/b"]),
        ("a*", "*b", &["a*b"]),
        ("ab*", "*bcd", &["ab*bcd", "abcd"]),
        ("aba*", "*aba", &["aba*aba", "ababa", "aba"]),
        // The text before and after the star of one pattern does not overlap: `aba` does not match the first.
        ("aba*a", "*ba", &["aba*ba"]),
        ("a*", "b*", &[]),
        ("a", "a*", &[]),
    ];
    for (a, b, expected) in cases {
        let found = |a, b| pattern(a).overlap(&pattern(b)).iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(found(a, b), expected, "{a} {b}");
        assert_eq!(found(b, a), expected, "{b} {a}");
    }
}

#[test]
fn ambiguity() {
    let cases = [
        ("a*", "a*", Some("a*")),
        ("a", "a", Some("a")),
        ("a*b", "ab*", Some("abb")),
        ("ab*", "*ab", Some("abab")),
        ("a*", "b*", None),
        ("a*", "ab*", None),
        ("a*", "a", None),
    ];
    for (a, b, expected) in cases {
        let target = |text| Target { tenant: None, pattern: pattern(text) };
        let found = target(a).ambiguous_with(&target(b)).map(|endpoint| endpoint.to_string());
        assert_eq!(found.as_deref(), expected, "{a} {b}");
        assert_eq!(target(b).ambiguous_with(&target(a)).is_some(), expected.is_some(), "{b} {a}");
    }
    let long = |before: usize, after: usize| format!("{}*{}", "x".repeat(before), "y".repeat(after));
    assert_eq!(pattern(&long(200, 10)).overlap(&pattern(&long(10, 200))), [], "an endpoint name is not that long");
}
