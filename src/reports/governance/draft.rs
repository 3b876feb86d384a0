//! Drafts a policy file for the endpoints that have no policy.
//!
//! Applying the draft takes no protection away: an endpoint whose callers send keys keeps its stage, and a name that
//! would also select the endpoints of another policy gets none.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::Evidence;
use super::inventory;
use crate::base::humanize::count;
use crate::base::ids::EndpointName;
use crate::base::limits;
use crate::rules::policy::document::Document;
use crate::rules::policy::pattern::{Pattern, Target};
use crate::rules::policy::set::Rule;
use crate::rules::policy::{Stage, normalize_pattern};

const HEADER: &str = "\
# A draft of policies for the endpoints that have none, the busiest first.
# Give each its severity and an owner, and remove those that need none.
#
# In the stage `observe` requests are counted and not protected. That is less than the default: `apply` needs --shorten.
# The files of `apply` replace all policies: name the current files too.
#   holdfast ctl policy lint FILE...
#   holdfast ctl policy apply FILE... --shorten --reason TEXT
";

/// Characters of a policy's name before the number that makes it unique.
const STEM_LENGTH: usize = limits::MAX_POLICY_NAME_BYTES - "-1000".len();

/// The text of the file. Together with the active policies it is within their limits; a comment says what is omitted.
/// Its policies apply to the tenant of the scope, or to all.
#[must_use]
pub(crate) fn policies(evidence: &Evidence) -> String {
    let mut draft = Draft::new(evidence);
    let room = limits::MAX_POLICIES
        .saturating_sub(draft.names.len())
        .min(limits::MAX_POLICY_TARGETS.saturating_sub(draft.rules.len()));
    let endpoints = endpoints_without_policy(evidence);
    let mut text = HEADER.to_owned();
    if endpoints.is_empty() {
        text.push_str("\n# The inventory has no endpoint without a policy.\n");
    }
    for (written, (endpoint, requests)) in endpoints.iter().enumerate() {
        if written >= room || text.len() >= limits::MAX_POLICY_DRAFT_BYTES {
            let omitted = count((endpoints.len() - written) as u64);
            text += &format!(
                "\n# Endpoints that are omitted, because policies are limited in number and size: {omitted}.\n\
                 # Cover them with patterns, such as \"POST /v1/*\".\n"
            );
            break;
        }
        text += &match draft.target(endpoint) {
            Ok(target) => draft.policy(&target, *requests),
            Err(why) => format!("\n# No policy for {:?}: {why}.\n", endpoint.as_str()),
        };
    }
    text
}

/// What a new policy has to respect.
struct Draft<'a> {
    evidence: &'a Evidence,
    /// The targets of the active policies.
    rules: Vec<Rule<'a>>,
    /// The endpoints that the defaults protect, because their callers send keys.
    protected: BTreeSet<&'a EndpointName>,
    /// The names of the active and the drafted policies.
    names: BTreeSet<String>,
}

impl<'a> Draft<'a> {
    fn new(evidence: &'a Evidence) -> Self {
        let reported = evidence.traffic.endpoints.iter().filter(|(_, counts)| counts.with_key > 0).map(|(id, _)| id);
        let stored = evidence.stored.iter().filter(|(_, stored)| stored.keys > 0).map(|(id, _)| id);
        let protected = reported.chain(stored).filter(|id| {
            evidence.scope.has_tenant_of(id) && evidence.policies.find(id.tenant.as_ref(), &id.endpoint).is_none()
        });
        Self {
            evidence,
            rules: evidence.policies.rules(),
            protected: protected.map(|id| &id.endpoint).collect(),
            names: evidence.policies.policies().keys().map(ToString::to_string).collect(),
        }
    }

    /// The target that selects an endpoint, or why none is safe.
    fn target(&self, endpoint: &EndpointName) -> Result<Target, String> {
        // Clients choose paths, and a policy for `POST /*` would apply to all endpoints.
        let pattern = Pattern::parse(endpoint.as_str()).ok().filter(|_| !endpoint.as_str().contains('*'));
        let pattern = pattern.ok_or("its * would match other endpoints too")?;
        let target = Target { tenant: self.evidence.scope.tenant.clone(), pattern };
        match self.rules.iter().find(|rule| target.rank() <= rule.target.rank() && target.overlaps(rule.target)) {
            Some(rule) => Err(format!("it would take requests from policy {}", rule.name)),
            None => Ok(target),
        }
    }

    /// The table of one policy.
    fn policy(&mut self, target: &Target, requests: u64) -> String {
        let defaults = &self.evidence.policies.complete_policy(None).contract;
        let mut lines = vec![
            match requests {
                0 => "# No requests were counted.".to_owned(),
                _ => format!("# Requests: {}.", count(requests)),
            },
            format!("[policy.{}]", self.new_name(target)),
            // A name is printable ASCII, which TOML and Rust quote alike.
            format!("endpoints = [{:?}]", target.pattern.as_endpoint().as_str()),
        ];
        lines.extend(target.tenant.iter().map(|tenant| format!("tenants = [\"{tenant}\"]")));
        lines.push(format!("severity = \"{}\"", defaults.severity));
        if Document::defaults(defaults.severity).consistency != Some(defaults.consistency) {
            lines.push(format!("consistency = {}", serde_json::json!(defaults.consistency)));
        }
        lines.push(if self.protected.iter().any(|endpoint| target.pattern.matches(endpoint)) {
            let stage = defaults.stage.as_str();
            format!("stage = \"{stage}\" # As today: callers send keys, and `observe` would end their protection.")
        } else {
            format!("stage = \"{}\"", Stage::Observe.as_str())
        });
        format!("\n{}\n", lines.join("\n"))
    }

    /// An unused name of the words in a target, such as `post-v1-charges`.
    fn new_name(&mut self, target: &Target) -> String {
        let text = format!("{} {}", target.tenant.as_ref().map_or("", |tenant| tenant.as_str()), target.pattern);
        let words: Vec<&str> = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|w| !w.is_empty()).collect();
        let mut stem = if words.is_empty() { "endpoint".to_owned() } else { words.join("-").to_ascii_lowercase() };
        stem.truncate(STEM_LENGTH);
        let stem = stem.trim_end_matches('-');
        let (mut name, mut number) = (stem.to_owned(), 1);
        while !self.names.insert(name.clone()) {
            number += 1;
            name = format!("{stem}-{number}");
        }
        name
    }
}

/// The endpoints without a policy, with their requests, the busiest first. One policy covers all tenants and all
/// spellings of an endpoint.
fn endpoints_without_policy(evidence: &Evidence) -> Vec<(EndpointName, u64)> {
    let mut by_form = BTreeMap::<String, (EndpointName, u64, u64)>::new();
    for entry in inventory::entries(evidence) {
        let Some(id) = entry.id else { continue };
        if evidence.policies.find(id.tenant.as_ref(), &id.endpoint).is_none() {
            let (_, reported, logged) =
                by_form.entry(normalize_pattern(id.endpoint.as_str())).or_insert((id.endpoint, 0, 0));
            *reported = reported.saturating_add(entry.counts.map_or(0, |counts| counts.requests()));
            *logged = entry.listed.logged_requests.max(*logged);
        }
    }
    let mut endpoints: Vec<_> =
        by_form.into_values().map(|(name, reported, logged)| (name, reported.max(logged))).collect();
    endpoints.sort_by_key(|(_, requests)| Reverse(*requests));
    endpoints
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::base::ids::TenantId;
    use crate::reports::governance::evidence::Stored;
    use crate::reports::governance::inventory::tests::{IN_OPENAPI, evidence, id, name};
    use crate::rules::policy::Severity;
    use crate::rules::policy::diff::diff;
    use crate::rules::policy::set::{PolicySet, Source};

    const REFUNDS: &str = "[policy.post-a]\nendpoints = ['POST /*/refund']\nseverity = 'critical'\n";

    /// The policies after the draft was applied with the active ones.
    fn applied(active: &str, evidence: &Evidence) -> PolicySet {
        let text = &policies(evidence);
        assert!(active.len() + text.len() <= limits::MAX_POLICY_FILE_BYTES);
        PolicySet::parse(&[Source { name: "active.toml", text: active }, Source { name: "draft.toml", text }]).unwrap()
    }

    fn stage(set: &PolicySet, tenant: &str, endpoint: &str) -> Stage {
        set.complete_policy(set.find(TenantId::parse(tenant).ok().as_ref(), &name(endpoint))).contract.stage
    }

    #[test]
    fn a_draft_has_the_busiest_endpoint_first_and_explains_what_it_omits() {
        let reported = [
            ("a", "POST /a", 0, 600),
            ("b", "POST /a/", 0, 600),
            ("a", "POST /b", 1, 999),
            ("a", "POST /b/refund", 0, 9),
            ("a", "POST /orders/{action}", 0, 3),
            ("a", "PUT /*", 0, 2),
        ];
        let expected = r#"
# Requests: 1,200.
[policy.post-a-2]
endpoints = ["POST /a"]
severity = "high"
stage = "observe"

# Requests: 1,000.
[policy.post-b]
endpoints = ["POST /b"]
severity = "high"
stage = "optional" # As today: callers send keys, and `observe` would end their protection.

# No policy for "POST /orders/{action}": it would take requests from policy post-a.

# No policy for "PUT /*": its * would match other endpoints too.
"#;
        assert_eq!(policies(&evidence(REFUNDS, &reported)).strip_prefix(HEADER), Some(expected));
    }

    #[test]
    fn a_template_keeps_the_stage_if_a_protected_endpoint_matches_it() {
        let mut evidence = evidence("", &[]);
        evidence.stored.insert(id("a", "PUT /users/ann"), Stored { keys: 1, bytes: 1 });
        evidence.listed = [(name("PUT /users/{user}"), IN_OPENAPI), (name("PUT /teams/{team}"), IN_OPENAPI)].into();
        let set = applied("", &evidence);
        assert_eq!(stage(&set, "a", "PUT /users/bob"), Stage::Optional);
        assert_eq!(stage(&set, "a", "PUT /teams/red"), Stage::Observe);
    }

    #[test]
    fn the_draft_of_one_tenant_changes_no_other() {
        let mut evidence = evidence("", &[("a", "POST /a", 0, 1), ("b", "POST /a", 1, 0)]);
        evidence.scope.tenant = TenantId::parse("a").ok();
        let set = applied("", &evidence);
        assert_eq!([stage(&set, "a", "POST /a"), stage(&set, "b", "POST /a")], [Stage::Observe, Stage::Optional]);
    }

    #[test]
    fn a_draft_changes_only_the_stage_under_every_default_severity() {
        for severity in Severity::ALL {
            let mut evidence = evidence("", &[("a", "POST /a", 0, 1)]);
            evidence.policies = evidence.policies.with_default_severity(severity);
            let changes = diff(&evidence.policies, &applied("", &evidence).with_default_severity(severity));
            let fields: Vec<&str> = changes.iter().flat_map(|change| &change.fields).map(|field| field.field).collect();
            assert_eq!(fields, ["stage"], "{severity}");
        }
    }

    #[test]
    fn a_draft_leaves_room_for_the_active_policies() {
        for (path, is_limited_by_number) in [("a".repeat(70), true), ("\"".repeat(240), false)] {
            let mut evidence = evidence(REFUNDS, &[]);
            evidence.listed = (0..1_500).map(|n| (name(&format!("PUT /{path}/{n}")), IN_OPENAPI)).collect();
            let drafted = applied(REFUNDS, &evidence).policies().len() - 1;
            assert_eq!(drafted == limits::MAX_POLICIES - 1, is_limited_by_number);
            assert!(policies(&evidence).contains(&format!("number and size: {}.", 1_500 - drafted)));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(33),
            ..ProptestConfig::default()
        })]

        #[test]
        fn any_names_give_a_valid_file_that_takes_no_protection_away(
            names in prop::collection::vec(
                ("[ -~]{1,256}|(POST|post) (/(a|refund|\\{x\\}|:y|\\*|)){1,3}", any::<bool>()), 1..12)
        ) {
            let reported: Vec<_> = names.iter().map(|(text, keys)| ("a", text.as_str(), u64::from(*keys), 1)).collect();
            let evidence = evidence(REFUNDS, &reported);
            let set = applied(REFUNDS, &evidence);
            for (id, counts) in &evidence.traffic.endpoints {
                let text = id.endpoint.as_str();
                if counts.with_key > 0 || evidence.policies.find(None, &id.endpoint).is_some() {
                    prop_assert_eq!(stage(&set, "a", text), Stage::Optional, "{}", text);
                }
                let is_explained = policies(&evidence).contains("# No policy for");
                prop_assert!(set.find(None, &id.endpoint).is_some() || is_explained, "{}", text);
            }
        }
    }
}
