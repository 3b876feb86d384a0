//! Applies policy files. They have to be free of contradictions, and the request has to confirm removed policies and
//! weaker contracts.

use std::collections::BTreeMap;

use holdfast_client::proto::v1;
use sha2::{Digest as _, Sha256};

use super::super::error::ApiError;
use super::super::grpc::Services;
use super::{default_deadline, invalid_request, required_signature, unexpected_reply};
use crate::base::clock;
use crate::base::ids::{Digest, PolicyName};
use crate::base::limits;
use crate::base::platform;
use crate::region::failure::{Cause, InvalidInput};
use crate::rules::cluster_config::ConfigReply;
use crate::rules::cluster_config::command::{ConfigChange, ConfigCommand, PolicySource, PolicySummary};
use crate::rules::cluster_config::fingerprint_selection::SelectionSpec;
use crate::rules::policy::Severity;
use crate::rules::policy::diff::{self, Change};
use crate::rules::policy::document::Document;
use crate::rules::policy::exemption;
use crate::rules::policy::lint::{Level, lint};
use crate::rules::policy::set::{self, PolicySet};

/// Number of errors, or of weaker contracts, in one message.
const MAX_LISTED: usize = 20;
/// Pairs of tenant and endpoint that are compared between two revisions: one or two seconds of a background thread.
const MAX_COMPARED_PAIRS: usize = 1_000_000;

/// Replaces the policies with those of the files.
pub(in crate::serving::api) async fn apply(
    services: &Services,
    request: v1::ApplyPoliciesRequest,
) -> Result<v1::ApplyPoliciesResponse, ApiError> {
    let v1::ApplyPoliciesRequest { signature, expected_revision, sources, prune, shorten } = request;
    let signature = required_signature(signature)?;
    let sources: Vec<PolicySource> =
        sources.into_iter().map(|source| PolicySource { name: source.name, text: source.text }).collect();
    let now_unix_ms = clock::wall_unix_ms();
    let (mut sources, policies, new_field) = on_blocking_thread(move || {
        let set = parse_policies(&sources, now_unix_ms)?;
        let new_field = set.policies().values().find_map(|policy| {
            let Document { caller_ignores, check, .. } = &policy.document;
            caller_ignores.as_ref().map(|_| "caller_ignores").or(check.as_ref().map(|_| "check"))
        });
        Ok((sources, summaries(&set), new_field))
    })
    .await?;
    services.router.catch_up_config(default_deadline()).await?;
    let region = services.router.region();
    let (config, unnamed) = (region.cluster_config(), region.config().unnamed_severity());
    if let Some(field) = new_field.filter(|_| !config.version.has_new_policy_fields()) {
        let text =
            format!("{field} needs version 18 of the cluster: finish the upgrade with `holdfast ctl upgrade finish`");
        return Err(invalid_request(InvalidInput::Policies(text)));
    }
    // If the files were compared with another revision, the proposal is refused for that reason.
    if config.revision() == expected_revision {
        let removed: Vec<PolicyName> =
            config.policies().into_keys().filter(|name| !policies.contains_key(name)).collect();
        if !removed.is_empty() && !prune {
            let removed = removed.iter().map(PolicyName::as_str).collect::<Vec<_>>().join(", ");
            return Err(invalid_request(InvalidInput::Policies(format!(
                "{removed} would be removed, because no file has it any more: confirm it with prune (`ctl policy apply --prune`), or add their files"
            ))));
        }
        if !shorten {
            sources = on_blocking_thread(move || {
                let less = describe_weaker_contracts(&config.sources, &sources, unnamed);
                less.map_or(Ok(sources), |less| Err(invalid_request(InvalidInput::Policies(less))))
            })
            .await?;
        }
    }
    let policies = policies.into_values().collect();
    let kind = ConfigChange::SetPolicies { expected: expected_revision, sources, policies };
    let (reply, _) = services.router.change_config(ConfigCommand { signature, kind }).await?;
    match reply {
        ConfigReply::Policies { revision } => {
            let following = region.homes().wait_for_consistency(revision, default_deadline()).await;
            Ok(v1::ApplyPoliciesResponse { revision, following: u32::try_from(following).unwrap_or(u32::MAX) })
        }
        ConfigReply::OtherRevision { current } => Err(invalid_request(InvalidInput::Policies(format!(
            "revision {current} of the policies is active, but these files were compared with revision {expected_revision}: compare again"
        )))),
        ConfigReply::LimitReached { what, most } => Err(invalid_request(InvalidInput::Policies(format!(
            "there are already {most} {what}, which is the maximum"
        )))),
        other @ (ConfigReply::TenantExists
        | ConfigReply::TenantUnknown
        | ConfigReply::Tenant
        | ConfigReply::Done
        | ConfigReply::Refused { .. }
        | ConfigReply::Noted) => Err(unexpected_reply(&other)),
    }
}

/// Runs long work on a blocking thread, so that it does not delay other calls.
async fn on_blocking_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    platform::run_blocking(work).await.map_err(|ended| {
        let reason = format!("the policies cannot be parsed: {ended}");
        ApiError::from(Cause::other(reason, std::time::Duration::from_secs(1)).definite())
    })?
}

fn borrow_sources(sources: &[PolicySource]) -> Vec<set::Source<'_>> {
    sources.iter().map(|source| set::Source { name: &source.name, text: &source.text }).collect()
}

/// Joins the first lines, with the number of the others.
fn join_lines(lines: &[String], more: &str) -> String {
    let mut text = lines.iter().take(MAX_LISTED).map(String::as_str).collect::<Vec<_>>().join("; ");
    let rest = lines.len().saturating_sub(MAX_LISTED);
    if rest > 0 {
        text.push_str(&format!("; and {rest} more{more}"));
    }
    text
}

/// Describes what new keys would be promised less than under the previous policies, or that the two cannot be compared.
/// `None` if nothing is less.
fn describe_weaker_contracts(before: &[PolicySource], now: &[PolicySource], unnamed: Severity) -> Option<String> {
    const CONFIRM: &str = "confirm it with shorten if that is intended (`ctl policy apply --shorten`)";
    let both = PolicySet::parse(&borrow_sources(before)).ok().zip(PolicySet::parse(&borrow_sources(now)).ok());
    let changes = both.and_then(|(before, now)| {
        diff::diff_within(
            &before.with_default_severity(unnamed),
            &now.with_default_severity(unnamed),
            MAX_COMPARED_PAIRS,
        )
    });
    let Some(changes) = changes else {
        return Some(format!(
            "these policies cannot be compared with the active ones, and may promise less: {CONFIRM}"
        ));
    };
    let name = |name: &Option<PolicyName>| name.as_ref().map_or_else(|| "(no policy)".to_owned(), ToString::to_string);
    let line = |change: &Change| {
        let fields: Vec<String> = change
            .fields
            .iter()
            .filter(|field| field.shortens)
            .map(|field| format!("{} {} -> {}", field.field, field.before, field.now))
            .collect();
        let policies = if change.from == change.to {
            name(&change.to)
        } else {
            format!("{} -> {}", name(&change.from), name(&change.to))
        };
        (!fields.is_empty()).then(|| format!("{policies}: {}", fields.join(", ")))
    };
    let less: Vec<String> = changes.iter().filter_map(line).collect();
    (!less.is_empty()).then(|| {
        let lines = join_lines(&less, "");
        format!("new keys would be promised less ({lines}): {CONFIRM}")
    })
}

/// Parses and lints the files. Policies that contradict themselves are refused.
fn parse_policies(sources: &[PolicySource], now_unix_ms: u64) -> Result<PolicySet, ApiError> {
    let bytes: usize = sources.iter().map(|source| source.text.len()).sum();
    if bytes > limits::MAX_POLICY_FILE_BYTES || sources.len() > limits::MAX_POLICIES {
        let text = format!(
            "the files have {bytes} bytes in total: send at most {}, in at most {} files",
            limits::MAX_POLICY_FILE_BYTES,
            limits::MAX_POLICIES
        );
        return Err(invalid_request(InvalidInput::Policies(text)));
    }
    let wrong = |lines: Vec<String>| {
        invalid_request(InvalidInput::Policies(join_lines(&lines, ": `holdfast ctl policy lint` shows all")))
    };
    let set = PolicySet::parse(&borrow_sources(sources))
        .and_then(|set| exemption::check_ends(set, now_unix_ms))
        .map_err(|refusals| wrong(refusals.iter().map(ToString::to_string).collect()))?;
    let errors: Vec<String> =
        lint(&set).iter().filter(|finding| finding.code.level() == Level::Error).map(ToString::to_string).collect();
    if errors.is_empty() { Ok(set) } else { Err(wrong(errors)) }
}

fn summaries(set: &PolicySet) -> BTreeMap<PolicyName, PolicySummary> {
    let summary = |(name, policy): (&PolicyName, &set::Policy)| {
        let document = serde_json::to_vec(&policy.document).unwrap_or_default();
        let digest = Digest(Sha256::digest(document).into());
        let selection = SelectionSpec::of(&policy.complete.document).to_json();
        (name.clone(), PolicySummary { name: name.clone(), digest, selection })
    };
    set.policies().iter().map(summary).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sources(text: &str) -> Vec<PolicySource> {
        vec![PolicySource { name: "a.toml".to_owned(), text: text.to_owned() }]
    }

    #[test]
    fn exemptions_need_a_near_end() {
        let with = |fields: &str| {
            parse_policies(&sources(&format!("[policy.a]\nendpoints = [\"x\"]\nseverity = \"high\"\n{fields}")), 0)
        };
        assert!(with("exempt.key = { reason = \"r\", until = 1971-01-02 }").is_err());
        assert!(with("exempt.key = { reason = \"r\", until = 1971-01-01 }").is_ok());
    }

    #[test]
    fn the_header_of_a_client_is_no_secret() {
        let with = |field: &str| {
            parse_policies(&sources(&format!("[policy.a]\nendpoints = ['x']\nseverity = 'high'\n{field}")), 0)
        };
        assert!(with("client_header = 'X-App'").is_ok());
        for name in ["Authorization", "cookie", "two words", ""] {
            assert!(with(&format!("client_header = '{name}'")).is_err(), "{name}");
        }
    }

    #[test]
    fn a_weaker_contract_has_to_be_confirmed() {
        let policy = |lease: &str| {
            sources(&format!("[policy.a]\nendpoints = [\"x\"]\nseverity = \"high\"\nlease = \"{lease}\"\n"))
        };
        let less =
            |before: &[PolicySource], now: &[PolicySource]| describe_weaker_contracts(before, now, Severity::High);
        assert_eq!(less(&policy("20s"), &policy("20s")), None);
        assert_eq!(less(&policy("20s"), &policy("21s")), None, "a stronger one is never refused");
        let refusal = less(&policy("20s"), &policy("10s")).unwrap();
        assert!(refusal.contains("a: lease \"20s\" -> \"10s\"") && refusal.contains("--shorten"), "{refusal}");
        let refusal = less(&[], &policy("10s")).unwrap();
        assert!(refusal.contains("(no policy) -> a: lease"), "the defaults were a promise too: {refusal}");
        let refusal = less(&sources("later = true"), &policy("10s")).unwrap();
        assert!(refusal.contains("cannot be compared"), "{refusal}");
    }
}
