//! Which policy applies to an endpoint, and which files are refused.

use proptest::prelude::*;

use super::*;

fn parse(text: &str) -> Result<PolicySet, Vec<PolicyError>> {
    PolicySet::parse(&[Source { name: "f", text }])
}

fn endpoint(text: &str) -> EndpointName {
    EndpointName::parse(text).expect("a valid endpoint")
}

const SOME: &str = r#"
[policy.all]
endpoints = ["*"]
severity = "high"

[policy.v1]
endpoints = ["POST /v1/*"]
severity = "medium"

[policy.refunds]
endpoints = ["* /v1/refunds", "POST /v1/*/refunds"]
severity = "critical"

[policy.charges]
endpoints = ["POST /v1/charges"]
severity = "critical"

[policy.acme]
endpoints = ["POST /v1/*"]
tenants = ["acme", "acme-test"]
severity = "low"

[policy.acme-charges]
endpoints = ["POST /v1/charges"]
tenants = ["acme"]
severity = "high"
"#;

#[test]
fn the_most_specific_policy_counts() -> Result<(), Vec<PolicyError>> {
    let set = parse(SOME)?;
    // Tenant, endpoint, the policy, and the other policies that match.
    let cases = [
        ("x", "GET /", "all", ""),
        ("x", "POST /v1/a", "v1", "all"),
        ("x", "POST /v1/charges", "charges", "v1 all"),
        ("x", "POST /v1/refunds", "refunds", "v1 all"),
        ("x", "POST /v1/charges/7/refunds", "refunds", "v1 all"),
        ("x", "PUT /v1/refunds", "refunds", "all"),
        // A policy that names the tenant comes first, however general its pattern is.
        ("acme", "POST /v1/charges", "acme-charges", "acme charges v1 all"),
        ("acme", "POST /v1/refunds", "acme", "refunds v1 all"),
        ("acme-test", "POST /v1/charges", "acme", "charges v1 all"),
        ("acme", "GET /", "all", ""),
    ];
    for (tenant, name, policy, others) in cases {
        let tenant = TenantId::parse(tenant).expect("a valid tenant");
        let endpoint = endpoint(name);
        let effective = set.effective(Some(&tenant), &endpoint);
        let found: Vec<&str> =
            effective.policy.iter().chain(&effective.others).map(|rule| rule.name.as_str()).collect();
        assert_eq!(found.join(" "), format!("{policy} {others}").trim(), "{tenant} {name}");
    }
    Ok(())
}

/// Paths as OpenAPI writes them, for the tower layer (the request's path) and the gateway (the route's path).
#[test]
fn a_path_with_parameters_matches_its_policy() -> Result<(), Vec<PolicyError>> {
    let set = parse(
        "[policy.charges]\nendpoints = [\"POST /v1/accounts/{accountId}/charges\"]\nseverity = \"critical\"\n\
         [policy.own]\nendpoints = [\"POST /v1/accounts/own/charges\"]\nseverity = \"high\"\n\
         [policy.accounts]\nendpoints = [\"POST /v1/accounts/*\"]\nseverity = \"medium\"\n\
         [policy.low]\nendpoints = [\"GET /v1/{kind}/{id}\"]\nseverity = \"low\"\n\
         [policy.worse]\nendpoints = [\"GET /v1/{sort}/{id}\"]\nseverity = \"high\"\n",
    )?;
    for (name, policy) in [
        ("POST /v1/accounts/42/charges", "charges"),
        ("POST /v1/accounts/{id}/charges", "charges"),
        ("POST /v1/accounts/42/charges/", "charges"),
        ("POST /v1/accounts/own/charges", "own"),
        ("POST /v1/accounts/42/refunds", "accounts"),
        ("POST /v1/accounts/4/2/charges", "accounts"),
        // Of two equally specific policies the stricter one applies, except to an endpoint with a policy's exact text.
        ("GET /v1/a/1", "worse"),
        ("GET /v1/{kind}/{id}", "low"),
    ] {
        let named = set.find(None, &endpoint(name)).map(|(name, _)| name.as_str());
        assert_eq!(named, Some(policy), "{name}");
    }
    Ok(())
}

/// A change of the more general pattern is visible, although a more specific one has the same prefix.
#[test]
fn a_wider_pattern_has_endpoints_of_its_own() -> Result<(), Vec<PolicyError>> {
    let set = parse(
        "[policy.wide]\nendpoints = [\"POST /v1/*\"]\nseverity = \"high\"\n\
         [policy.close]\nendpoints = [\"POST /v1/{account}/*\"]\nseverity = \"high\"\n",
    )?;
    for rule in set.rules() {
        assert_eq!(set.find(None, &rule.target.pattern.sample()).map(|(name, _)| name), Some(rule.name));
    }
    Ok(())
}

/// Policies that the previous release accepted are accepted, and match the same endpoints.
#[test]
fn stored_policies_of_before_are_read() -> Result<(), Vec<PolicyError>> {
    let endpoints = [
        "POST /v1/{id}",
        "POST /v1/{name}",
        "POST /v1/:id",
        "POST /v1/a",
        "POST /v1/a/",
        "post /v1/a",
        " POST /v1/a",
        "/v1/a",
        "POST /v1/a?b=c",
        "POST /{a}/b*",
        "POST /{b}/b*",
        "POST /v1/{",
        "a:b",
        "<a>",
        "{a}",
    ];
    let policy = |(at, name): (usize, &&str)| format!("[policy.p{at}]\nendpoints = [{name:?}]\nseverity = \"low\"\n");
    let set = parse(&endpoints.iter().enumerate().map(policy).collect::<String>())?;
    for (at, name) in endpoints.iter().enumerate().filter(|(_, name)| !name.contains('*')) {
        let named = set.find(None, &endpoint(name)).map(|(name, _)| name.to_string());
        assert_eq!(named, Some(format!("p{at}")), "{name}");
    }
    Ok(())
}

#[test]
fn an_endpoint_that_no_policy_names_gets_high() -> Result<(), Vec<PolicyError>> {
    let set = parse("")?;
    let endpoint = endpoint("POST /v1/charges");
    let effective = set.effective(None, &endpoint);
    assert!(effective.policy.is_none());
    assert_eq!(effective.complete.document, Document::defaults(Severity::High));
    assert!(effective.rows().iter().all(|(_, _, origin)| *origin == ValueSource::Default(Severity::High)));
    Ok(())
}

#[test]
fn every_field_knows_where_it_comes_from() -> Result<(), Vec<PolicyError>> {
    let text = "[policy.a]\nendpoints = [\"a\"]\nseverity = \"low\"\nretention = \"1h\"\nresponse.max_body_bytes = 7\n";
    let set = parse(text)?;
    let endpoint = endpoint("a");
    let effective = set.effective(None, &endpoint);
    let own: Vec<&str> = effective
        .rows()
        .into_iter()
        .filter(|(_, _, origin)| origin.to_string() == "policy a")
        .map(|(field, _, _)| field)
        .collect();
    // Includes values that equal the default: they stay when the default changes.
    assert_eq!(own, ["severity", "retention", "response.max_body_bytes"]);
    assert!(effective.rows().iter().any(|(field, value, origin)| {
        *field == "consistency" && value == "local" && origin.to_string() == "default of low"
    }));
    Ok(())
}

#[test]
fn errors_name_their_place() {
    let policy = |rest: &str| format!("[policy.a]\nendpoints = [\"a\"]\nseverity = \"high\"\n{rest}\n");
    let twice = |a: &str, b: &str| {
        format!("[policy.a]\nendpoints = {a}\nseverity = \"high\"\n[policy.b]\nendpoints = {b}\nseverity = \"high\"\n")
    };
    let long = "x".repeat(513);
    let cases = [
        ("\n[policies.a]\n".to_owned(), "f:2: unknown field `policies`, expected `policy`: did you mean `policy`?"),
        ("x = \n".to_owned(), "f:1: "),
        ("[policy.a]\n[policy.a]\n".to_owned(), "f:2: duplicate key"),
        ("[policy.\"a b\"]\n".to_owned(), "f: policy a b: policy name has the byte 0x20"),
        ("[policy.a]\nseverity = \"high\"\n".to_owned(), "f: policy a: missing field `endpoints`"),
        ("[policy.a]\nendpoints = [\"a\"]\n".to_owned(), "f: policy a: missing field `severity`"),
        (policy("lese = \"1s\""), "f: policy a: unknown field `lese`, expected one of `endpoints`, "),
        (policy("lese = \"1s\""), ": did you mean `lease`?"),
        (policy("limits.max_key = 5"), "f: policy a: limits: unknown field `max_key`"),
        (policy("limits.max_key = 5"), ": did you mean `max_keys`?"),
        (policy("stage = \"requird\""), "f: policy a: stage: unknown variant `requird`, expected one of "),
        (policy("stage = \"requird\""), ": did you mean `required`?"),
        (policy("lease = 30"), "expected a duration with its unit, in quotes, such as \"30s\""),
        (policy("lease = \"30\""), "f: policy a: lease: 30 has no unit: write 30s or 30ms"),
        (policy("lease = \"1ms\""), "f: policy a: lease: 1ms is out of bounds: write 50ms to 1h"),
        (policy("lease = \"999999999999d\""), "f: policy a: lease: "),
        (policy("retention = \"401d\""), "f: policy a: retention: 401d is out of bounds: write 1s to 400d"),
        (policy("retry_window = \"0s\""), "f: policy a: retry_window: 0ms is out of bounds: write 1s to 400d"),
        (policy("owner = \" \""), "f: policy a: owner: has 0 bytes: write 1 to 128, or omit it"),
        (policy("owner = \"a\\nb\""), "f: policy a: owner: has a control character"),
        (policy(&format!("justification = \"{long}\"")), "f: policy a: justification: has 513 bytes: write 1 to 512"),
        (
            policy(&format!("justification = \"a{}\"", " ".repeat(512))),
            "f: policy a: justification: has 513 bytes: write 1 to 512",
        ),
        (policy("fingerprint.headers = [\"a b\"]"), "f: policy a: fingerprint.headers: header name \"a b\""),
        (policy("fingerprint.keep = []"), "f: policy a: fingerprint.keep: selection keeps no member of the body"),
        (policy("fingerprint.keep = [\"a\"]"), "f: policy a: fingerprint.keep: member \"a\" is not a json pointer"),
        (
            policy("fingerprint.leave_out = [\"\"]"),
            "f: policy a: fingerprint.leave_out: member \"\" is not a json pointer",
        ),
        (policy("fingerprint = { keep = [\"/a\"], leave_out = [\"/b\"] }"), "keep and leave_out are both set"),
        (policy("response.statuses = [\"1xx\"]"), "f: policy a: response.statuses: \"1xx\" is not a status"),
        (policy("response.statuses = [\"600\"]"), "f: policy a: response.statuses: \"600\" is not a status"),
        (policy("response.skip_statuses = [\"+20\"]"), "f: policy a: response.skip_statuses: \"+20\" is not a status"),
        (policy("response.headers = [\"Server\"]"), "f: policy a: response.headers: server is never replayed"),
        (policy("response.headers = [\"a:b\"]"), "f: policy a: response.headers: \"a:b\" is not a header name"),
        (policy("response.max_body_bytes = 0"), "response.max_body_bytes: 0 is out of bounds: write 1 to 1048576"),
        (policy("response.leave_out = [\"name\"]"), "response.leave_out: member \"name\" is not a json pointer"),
        (policy(&format!("response.leave_out = {:?}", ["/a"; 65])), "response.leave_out: selection names 65 members"),
        (policy("response.leave_out_headers = [\"Content-Encoding\"]"), "content-encoding is needed to read a replay"),
        (policy("limits.keys_per_second = 0"), "limits.keys_per_second: 0 is out of bounds: write 1 to 1000000"),
        (policy("limits.max_bytes = 1"), "limits.max_bytes: 1 is out of bounds: write 1024 to 1125899906842624"),
        (policy("tenants = []"), "f: policy a: tenants: has 0 entries: write 1 to 256, or omit the field"),
        (policy("tenants = [\"a b\"]"), "f: policy a: tenants: \"a b\": tenant has the byte 0x20"),
        (twice("[]", "[\"b\"]"), "f: policy a: endpoints: has 0 entries: write 1 to 256, or a pattern"),
        (twice("[\"a**\"]", "[\"b\"]"), "f: policy a: endpoints: \"a**\": \"a**\" has 2 *: write at most one"),
        (twice("[\"a\", \"a\"]", "[\"b\"]"), "f: policy a: endpoints: \"a\" is listed twice: list it once"),
        (
            twice("[\"a*\"]", "[\"*b\"]"),
            "policy a: endpoints: \"a*\" here and \"*b\" of policy b (f) are equally specific, and \"ab\" matches both",
        ),
        (
            twice("[\"a\"]", "[\"a\"]"),
            "f: policy b: endpoints: \"a\" here and \"a\" of policy a (f) are equally specific",
        ),
    ];
    for (text, expected) in cases {
        let refusals = parse(&text).err().unwrap_or_default();
        let messages = refusals.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
        assert!(messages.contains(expected), "{text}\nrefusals: {messages}\nmissing: {expected}");
    }
}

#[test]
fn all_errors_are_reported_at_once() {
    let text = "[policy.a]\nendpoints = [\"a\"]\nseverity = \"high\"\nlease = \"1ms\"\nretention = \"1ms\"\n\
                [policy.b]\nendpoints = []\nseverity = \"hi\"\n[policy.c]\nendpoints = []\nseverity = \"high\"\n";
    let fields: Vec<Option<String>> =
        parse(text).err().unwrap_or_default().into_iter().map(|refusal| refusal.field).collect();
    assert_eq!(fields, ["lease", "retention", "severity", "endpoints"].map(|field| Some(field.to_owned())));
}

#[test]
fn a_name_belongs_to_one_policy() {
    let text = "[policy.a]\nendpoints = [\"a\"]\nseverity = \"high\"\n";
    let refused = PolicySet::parse(&[Source { name: "f", text }, Source { name: "g", text }]).err().unwrap_or_default();
    let messages: Vec<String> = refused.iter().map(ToString::to_string).collect();
    assert_eq!(messages, ["g: policy a: f already has a policy with this name: rename one of them"]);
}

#[test]
fn sizes_are_bounded() {
    let list = |count: usize| (0..count).map(|at| format!("\"e{at}\"")).collect::<Vec<_>>().join(",");
    let policy = |name: usize, endpoints: &str, tenants: &str| {
        format!("[policy.p{name}]\nendpoints = [{endpoints}]\ntenants = [{tenants}]\nseverity = \"high\"\n")
    };
    let many: String = (0..=limits::MAX_POLICIES).map(|name| policy(name, &format!("\"p{name}\""), "\"t\"")).collect();
    let pairs: String = (0..17).map(|name| policy(name, &format!("\"p{name}\""), &list(256))).collect();
    let cases = [
        (format!("#{}", "x".repeat(limits::MAX_POLICY_FILE_BYTES)), "a policy file has at most 1048576"),
        (many, "there are 1001 policies: write at most 1000"),
        (policy(0, &list(257), "\"t\""), "endpoints: has 257 entries: write 1 to 256"),
        (policy(0, "\"e\"", &list(257)), "tenants: has 257 entries: write 1 to 256"),
        (policy(0, &list(17), &list(256)), "endpoints: has 4352 pairs of tenant and endpoint: write at most 4096"),
        (pairs, "has 4352 pairs of tenant and endpoint in all policies: write at most 4096"),
    ];
    for (text, expected) in cases {
        let messages: Vec<String> = parse(&text).err().unwrap_or_default().iter().map(ToString::to_string).collect();
        assert!(messages.iter().any(|message| message.contains(expected)), "{expected}: {messages:?}");
    }
}

/// Policies made of few letters, so that they overlap often: names, endpoints and tenants.
fn policies() -> impl Strategy<Value = Vec<(Vec<String>, Vec<String>)>> {
    let endpoints =
        prop::collection::btree_set("[ab]{0,2}[*]?[ab]{1,2}|[ab]{1,2}[*]|[*]|(/([ab]|[{][ab][}])){1,2}(/[*])?", 1..3);
    let tenants = prop::collection::btree_set("[tu]", 0..3);
    let policy = (endpoints, tenants);
    prop::collection::vec(policy.prop_map(|(e, t)| (e.into_iter().collect(), t.into_iter().collect())), 0..6)
}

fn files(policies: &[(Vec<String>, Vec<String>)]) -> Vec<(String, String)> {
    let quoted = |texts: &[String]| texts.iter().map(|text| format!("{text:?}")).collect::<Vec<_>>().join(",");
    let file = |(at, (endpoints, tenants)): (usize, &(Vec<String>, Vec<String>))| {
        let tenants = match tenants.is_empty() {
            true => String::new(),
            false => format!("tenants = [{}]\n", quoted(tenants)),
        };
        let text = format!("[policy.p{at}]\nseverity = \"low\"\nendpoints = [{}]\n{tenants}", quoted(endpoints));
        (format!("f{at}"), text)
    };
    policies.iter().enumerate().map(file).collect()
}

fn parsed(files: &[(String, String)]) -> Result<PolicySet, Vec<PolicyError>> {
    let sources: Vec<Source<'_>> = files.iter().map(|(name, text)| Source { name, text }).collect();
    PolicySet::parse(&sources).map_err(|mut refusals| {
        refusals.sort();
        refusals
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(7),
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_order_of_policies_means_nothing(policies in policies(), turn in 0_usize..6) {
        let mut files = files(&policies);
        let first = parsed(&files);
        let turn = turn.min(files.len());
        files.rotate_left(turn);
        prop_assert_eq!(&parsed(&files), &first);
        files.reverse();
        prop_assert_eq!(&parsed(&files), &first);
    }

    #[test]
    fn no_other_policy_says_it_more_closely(policies in policies(), tenant in "[tuv]", name in "[ab]{1,5}|(/[ab]){1,3}") {
        let Ok(set) = parsed(&files(&policies)) else { return Ok(()) };
        let tenant = TenantId::parse(&tenant).expect("a valid tenant");
        let endpoint = endpoint(&name);
        let effective = set.effective(Some(&tenant), &endpoint);
        let named = set.find(Some(&tenant), &endpoint).map(|(name, _)| name);
        prop_assert_eq!(named, effective.policy.map(|rule| rule.name), "the index and the full search agree");
        let rules = set.rules();
        let fitting: Vec<_> = rules.iter().filter(|rule| rule.target.matches(Some(&tenant), &endpoint)).collect();
        let Some(chosen) = effective.policy else {
            prop_assert!(fitting.is_empty());
            return Ok(());
        };
        prop_assert!(chosen.target.matches(Some(&tenant), &endpoint));
        for rule in fitting {
            let (tenant, pattern) = (&rule.target.tenant, &rule.target.pattern);
            prop_assert!(tenant.is_none() || chosen.target.tenant.is_some(), "{rule:?} names the tenant");
            // The sample of a pattern matches another pattern exactly if that one covers all of the first.
            let (one, other) = (&chosen.target.pattern, pattern);
            let is_within = one.matches(&other.sample()) && !other.matches(&one.sample());
            prop_assert!(*tenant != chosen.target.tenant || !is_within, "{rule:?} is more specific than {chosen:?}");
        }
    }

    #[test]
    fn no_policy_is_for_nothing(policies in policies()) {
        let Ok(set) = parsed(&files(&policies)) else { return Ok(()) };
        let rules = set.rules();
        // The lint warns of ties.
        for rule in rules.iter().filter(|_| PolicySet::ties(&rules).is_empty()) {
            let effective = set.effective(rule.target.tenant.as_ref(), &rule.target.pattern.sample());
            prop_assert_eq!(effective.policy.map(|chosen| chosen.name), Some(rule.name));
        }
    }
}
