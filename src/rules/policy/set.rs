//! The policies that apply together: parsed from files, refused if any is invalid or ambiguous, and looked up by
//! endpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Deserialize as _;
use serde_json::Value;

use crate::base::humanize::toml_error;
use crate::base::ids::{EndpointName, PolicyName, TenantId, with_suggestion};
use crate::base::limits;
use crate::rules::policy::Severity;
use crate::rules::policy::document::{CompletePolicy, Document, PolicyFile};
use crate::rules::policy::path_tree::PathTree;
use crate::rules::policy::pattern::{Pattern, Target};
use crate::rules::policy::target_index::TargetIndex;

/// The text of a file, and its name for messages.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    /// The name of the file.
    pub name: &'a str,
    /// The content.
    pub text: &'a str,
}

/// Why policies are refused: the place, and how to fix it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub struct PolicyError {
    /// The file, with the line if it is not valid TOML.
    pub file: String,
    /// The policy, if the error is about one.
    pub policy: Option<String>,
    /// The field, if the error is about one.
    pub field: Option<String>,
    /// What is wrong, and how to fix it.
    pub why: String,
}

impl fmt::Display for PolicyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.file)?;
        if let Some(policy) = &self.policy {
            write!(f, "policy {policy}: ")?;
        }
        if let Some(field) = &self.field {
            write!(f, "{field}: ")?;
        }
        f.write_str(&self.why)
    }
}

/// One policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// The file that it was read from.
    pub file: String,
    /// The document as written.
    pub document: Document,
    /// The document with the defaults of its severity, and its validated form.
    pub complete: CompletePolicy,
    /// The endpoints and tenants that it applies to.
    pub targets: Vec<Target>,
}

/// The source of a field's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueSource {
    /// The policy does not set it: the default of the severity.
    Default(Severity),
    /// The policy of this name sets it.
    Policy(PolicyName),
}

/// The policy that applies to an endpoint.
#[derive(Clone, Debug)]
pub struct PolicyMatch<'a> {
    /// The policy, with the target that selected it; `None` if no policy matches.
    pub policy: Option<Rule<'a>>,
    /// Less specific policies that match too, the most specific first.
    pub others: Vec<Rule<'a>>,
    /// The guarantees.
    pub complete: &'a CompletePolicy,
}

/// A policy with one of its targets.
#[derive(Clone, Copy, Debug)]
pub struct Rule<'a> {
    /// The policy's name.
    pub name: &'a PolicyName,
    /// The policy.
    pub policy: &'a Policy,
    /// The target.
    pub target: &'a Target,
}

/// Policies that are valid, each alone and all together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicySet {
    policies: BTreeMap<PolicyName, Policy>,
    /// All targets, the most specific first.
    targets: Vec<(Target, PolicyName)>,
    index: TargetIndex,
    default_policy: CompletePolicy,
    /// Files without a policy.
    files_without_policy: BTreeSet<String>,
}

impl Default for PolicySet {
    /// No policies: every endpoint has the defaults of `high`.
    fn default() -> Self {
        let unnamed = Document::defaults(Severity::High).into_complete();
        Self {
            policies: BTreeMap::new(),
            targets: Vec::new(),
            index: TargetIndex::default(),
            default_policy: unnamed,
            files_without_policy: BTreeSet::new(),
        }
    }
}

impl PolicySet {
    /// Parses policies from the texts of files.
    ///
    /// # Errors
    /// All errors, in the order of the files and of the policies' names.
    pub fn parse(sources: &[Source<'_>]) -> Result<Self, Vec<PolicyError>> {
        let (mut policies, mut refusals) = (BTreeMap::<PolicyName, Policy>::new(), Vec::new());
        let mut empty = BTreeSet::new();
        for source in sources {
            let read = parse_file(source, &mut refusals);
            if read.is_empty() {
                empty.insert(source.name.to_owned());
            }
            for (name, policy) in read {
                match policies.get(&name) {
                    Some(other) => {
                        refusals.push(policy_error(source.name, Some(&name), None, duplicate_name(&other.file)))
                    }
                    None => {
                        policies.insert(name, policy);
                    }
                }
            }
        }
        if policies.len() > limits::MAX_POLICIES {
            let why = format!("there are {} policies: write at most {}", policies.len(), limits::MAX_POLICIES);
            refusals.push(policy_error("all files", None, None, why));
        }
        let mut set = Self { policies, files_without_policy: empty, ..Self::default() };
        set.refuse_ambiguity(&mut refusals);
        set.targets = set.rules().into_iter().map(|rule| (rule.target.clone(), rule.name.clone())).collect();
        set.index = TargetIndex::build(set.targets.iter().map(|(target, _)| target));
        if refusals.is_empty() { Ok(set) } else { Err(refusals) }
    }

    /// Sets the severity of endpoints that no policy matches.
    #[must_use]
    pub(crate) fn with_default_severity(self, severity: Severity) -> Self {
        Self { default_policy: Document::defaults_without_policy(severity).into_complete(), ..self }
    }

    /// The policies, by name.
    #[must_use]
    pub fn policies(&self) -> &BTreeMap<PolicyName, Policy> {
        &self.policies
    }

    /// The policies that set a limit above `bytes` for the bodies that they store.
    pub(crate) fn allowing_bodies_over(&self, bytes: u64) -> Vec<String> {
        let allows_more = |policy: &Policy| {
            let response = &policy.document.response;
            response.max_body_bytes > Some(bytes) && response.outcome_only != Some(true)
        };
        self.policies.iter().filter(|(_, policy)| allows_more(policy)).map(|(name, _)| name.to_string()).collect()
    }

    /// The files without a policy, by name.
    pub(crate) fn empty_files(&self) -> impl Iterator<Item = &str> {
        self.files_without_policy.iter().map(String::as_str)
    }

    /// All targets of all policies, the most specific first. Equally specific ones are ordered by the strictness of
    /// their policy, then by name.
    #[must_use]
    pub fn rules(&self) -> Vec<Rule<'_>> {
        self.matching_rules(|_| true)
    }

    /// Returns the policy of a tenant's endpoint, if one matches. `None` stands for a tenant that no policy names.
    #[must_use]
    pub fn find(&self, tenant: Option<&TenantId>, endpoint: &EndpointName) -> Option<(&PolicyName, &Policy)> {
        self.find_rule(tenant, endpoint).map(|rule| (rule.name, rule.policy))
    }

    /// Like `find`, with the target that selects the policy.
    #[must_use]
    pub(crate) fn find_rule(&self, tenant: Option<&TenantId>, endpoint: &EndpointName) -> Option<Rule<'_>> {
        let target = |place: usize| self.targets.get(place).map(|(target, _)| target);
        let (target, name) = self.targets.get(self.index.find(tenant, endpoint, target)?)?;
        Some(Rule { name, policy: self.policies.get(name)?, target })
    }

    /// Returns the guarantees of that policy, or those of endpoints without one.
    #[must_use]
    pub fn complete_policy<'a>(&'a self, policy: Option<(&PolicyName, &'a Policy)>) -> &'a CompletePolicy {
        policy.map_or(&self.default_policy, |(_, policy)| &policy.complete)
    }

    /// Like `find`, with all that led to the choice.
    #[must_use]
    pub fn effective(&self, tenant: Option<&TenantId>, endpoint: &EndpointName) -> PolicyMatch<'_> {
        let mut fitting = self.matching_rules(|target| target.matches(tenant, endpoint));
        // A policy that has the endpoint's exact name precedes one with a pattern or another spelling.
        fitting.sort_by_key(|rule| (rule.target.tenant.is_none(), !rule.target.pattern.is_exactly(endpoint)));
        let policy = fitting.first().copied();
        let mut others: Vec<Rule<'_>> = Vec::new();
        for rule in fitting {
            let known = policy.iter().chain(&others).any(|known| known.name == rule.name);
            if !known {
                others.push(rule);
            }
        }
        PolicyMatch { policy, others, complete: policy.map_or(&self.default_policy, |rule| &rule.policy.complete) }
    }

    fn matching_rules<'a>(&'a self, fits: impl Fn(&Target) -> bool) -> Vec<Rule<'a>> {
        let mut rules: Vec<Rule<'a>> = self
            .policies
            .iter()
            .flat_map(|(name, policy)| policy.targets.iter().map(move |target| Rule { name, policy, target }))
            .filter(|rule| fits(rule.target))
            .collect();
        rules.sort_by(|a, b| {
            // Literal targets never match the same endpoint.
            let strictness =
                |rule: &Rule<'_>| (!rule.target.pattern.is_literal()).then_some(rule.policy.complete.contract.severity);
            let key = |rule: &Rule<'a>| (&rule.target.tenant, strictness(rule), &rule.target.pattern);
            a.target.rank().cmp(&b.target.rank()).then_with(|| key(a).cmp(&key(b)))
        });
        rules
    }

    /// Returns the pairs of targets that are equally specific, with an endpoint that matches both. Each pair occurs
    /// once, the most specific first.
    #[must_use]
    pub(crate) fn ties<'a>(rules: &'a [Rule<'a>]) -> Vec<(&'a Rule<'a>, &'a Rule<'a>, EndpointName)> {
        let mut ties = Vec::new();
        // Targets of the same rank are adjacent, and among them those of one tenant.
        for equals in rules.chunk_by(|a, b| a.target.tenant == b.target.tenant && a.target.rank() == b.target.rank()) {
            let tree = PathTree::build(equals.iter().map(|rule| &rule.target.pattern));
            for (at, rule) in equals.iter().enumerate() {
                let later = tree.candidates(&rule.target.pattern).into_iter().filter(|place| *place > at);
                for other in later.filter_map(|place| equals.get(place)) {
                    ties.extend(rule.target.ambiguous_with(other.target).map(|endpoint| (rule, other, endpoint)));
                }
            }
        }
        ties
    }

    fn refuse_ambiguity(&self, refusals: &mut Vec<PolicyError>) {
        let rules = self.rules();
        if rules.len() > limits::MAX_POLICY_TARGETS {
            let most = limits::MAX_POLICY_TARGETS;
            let why = format!("has {} pairs of tenant and endpoint in all policies: write at most {most}", rules.len());
            return refusals.push(policy_error("all files", None, Some("endpoints"), why));
        }
        for (rule, other, endpoint) in Self::ties(&rules) {
            let (same_policy, same_target) = (rule.name == other.name, rule.target == other.target);
            // Ambiguity that comes from `{name}` is reported by `lint` only: files had such names before they stood for
            // a segment.
            let is_refused = same_target || (rule.target.pattern.is_literal() && other.target.pattern.is_literal());
            if !is_refused || (same_policy && !same_target) {
                continue;
            }
            let why = match same_policy {
                true => format!("{:?} is listed twice: list it once", other.target.to_string()),
                false => format!(
                    "{:?} here and {:?} of policy {} ({}) are equally specific, and {:?} matches both: make one of \
                     them longer, or list its endpoints",
                    other.target.to_string(),
                    rule.target.to_string(),
                    rule.name,
                    rule.policy.file,
                    endpoint.as_str()
                ),
            };
            refusals.push(policy_error(&other.policy.file, Some(other.name), Some("endpoints"), why));
        }
    }
}

impl PolicyMatch<'_> {
    /// All fields in display order, each with its value (null: none) and the source of the value.
    #[must_use]
    pub fn rows(&self) -> Vec<(&'static str, Value, ValueSource)> {
        let written = self.policy.map(|rule| rule.policy.document.values()).unwrap_or_default();
        let row = |(field, value): (&'static str, Value)| {
            let is_set = written.iter().any(|(name, value)| *name == field && !value.is_null());
            match self.policy.filter(|_| is_set) {
                Some(rule) => (field, value, ValueSource::Policy(rule.name.clone())),
                None => (field, value, ValueSource::Default(self.complete.contract.severity)),
            }
        };
        self.complete.document.values().into_iter().map(row).collect()
    }
}

impl fmt::Display for ValueSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default(severity) => write!(f, "default of {severity}"),
            Self::Policy(name) => write!(f, "policy {name}"),
        }
    }
}

/// Returns the valid policies of a file, and adds the errors of the others to `refusals`.
fn parse_file(source: &Source<'_>, refusals: &mut Vec<PolicyError>) -> BTreeMap<PolicyName, Policy> {
    let mut valid = BTreeMap::new();
    if source.text.len() > limits::MAX_POLICY_FILE_BYTES {
        let most = limits::MAX_POLICY_FILE_BYTES;
        let why = format!("has {} bytes: a policy file has at most {most}", source.text.len());
        refusals.push(policy_error(source.name, None, None, why));
        return valid;
    }
    let file: PolicyFile = match toml::from_str(source.text) {
        Ok(file) => file,
        Err(error) => {
            let (line, why) = toml_error(source.text, &error);
            refusals.push(policy_error(&format!("{}:{line}", source.name), None, None, why));
            return valid;
        }
    };
    for (name, value) in file.policy {
        match parse_policy(source.name, &name, value) {
            Ok((name, policy)) => {
                valid.insert(name, policy);
            }
            Err(wrong) => refusals.extend(wrong),
        }
    }
    valid
}

pub(super) fn parse_policy(
    file: &str,
    written: &str,
    value: toml::Value,
) -> Result<(PolicyName, Policy), Vec<PolicyError>> {
    let name = PolicyName::parse(written).map_err(|error| {
        vec![PolicyError { policy: Some(written.to_owned()), ..policy_error(file, None, None, error.to_string()) }]
    })?;
    let document = Document::deserialize(value).map_err(|error| {
        // The library has the path to the value only in its message.
        let text = error.to_string();
        let field = text.lines().find_map(|line| line.strip_prefix("in `")?.strip_suffix('`'));
        vec![policy_error(file, Some(&name), field, with_suggestion(error.message()))]
    })?;
    let mut wrong = Vec::new();
    let targets =
        parse_targets(&document, &mut |field, why| wrong.push(policy_error(file, Some(&name), Some(field), why)));
    match document.complete() {
        Ok(promise) if wrong.is_empty() => {
            Ok((name, Policy { file: file.to_owned(), document, complete: promise, targets }))
        }
        Ok(_) => Err(wrong),
        Err(more) => {
            wrong.extend(more.into_iter().map(|wrong| policy_error(file, Some(&name), Some(wrong.field), wrong.why)));
            Err(wrong)
        }
    }
}

fn parse_targets(document: &Document, wrong: &mut impl FnMut(&'static str, String)) -> Vec<Target> {
    let written = document.tenants.as_deref().unwrap_or_default();
    let sizes = [
        ("endpoints", document.endpoints.len(), limits::MAX_ENDPOINTS_PER_POLICY, "or a pattern"),
        ("tenants", written.len(), limits::MAX_TENANTS_PER_POLICY, "or omit the field for all tenants"),
    ];
    for (field, count, most, or) in sizes {
        let left_out = field == "tenants" && document.tenants.is_none();
        if !left_out && !(1..=most).contains(&count) {
            wrong(field, format!("has {count} entries: write 1 to {most}, {or}"));
        }
    }
    let mut tenants = Vec::new();
    for text in written.iter().take(limits::MAX_TENANTS_PER_POLICY) {
        match TenantId::parse(text) {
            Ok(tenant) => tenants.push(Some(tenant)),
            Err(error) => wrong("tenants", format!("{text:?}: {error}")),
        }
    }
    if document.tenants.is_none() {
        tenants.push(None);
    }
    let count = document.endpoints.len().saturating_mul(tenants.len());
    if count > limits::MAX_POLICY_TARGETS {
        let most = limits::MAX_POLICY_TARGETS;
        wrong("endpoints", format!("has {count} pairs of tenant and endpoint: write at most {most}, or patterns"));
        return Vec::new();
    }
    let mut targets = Vec::new();
    for text in document.endpoints.iter().take(limits::MAX_ENDPOINTS_PER_POLICY) {
        match Pattern::parse(text) {
            Ok(pattern) => {
                let target = |tenant: &Option<TenantId>| Target { tenant: tenant.clone(), pattern: pattern.clone() };
                targets.extend(tenants.iter().map(target));
            }
            Err(error) => wrong("endpoints", format!("{text:?}: {error}")),
        }
    }
    targets
}

fn duplicate_name(file: &str) -> String {
    format!("{file} already has a policy with this name: rename one of them")
}

fn policy_error(file: &str, policy: Option<&PolicyName>, field: Option<&str>, why: String) -> PolicyError {
    PolicyError { file: file.to_owned(), policy: policy.map(ToString::to_string), field: field.map(str::to_owned), why }
}

#[cfg(test)]
mod tests;
