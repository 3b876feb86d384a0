//! Checks policies for settings that are valid but unwise: contradictions, risks, and guarantees that are weaker than
//! they look.
//!
//! Each finding has a stable code and one level. A finding cannot be silenced: an intended exception is explained in
//! the `justification`, or the policy gets another severity.

use std::fmt;

use crate::base::ids::{EndpointName, PolicyName, TenantId};
use crate::base::time::Span;
use crate::rules::policy::contract::Contract;
use crate::rules::policy::document::Document;
use crate::rules::policy::pattern::Pattern;
use crate::rules::policy::set::{Policy, PolicySet, Rule};
use crate::rules::policy::{Consistency, FailMode, Severity, Stage, diff, unmatchable};
use crate::rules::reservation::record::OnLapse;

/// The importance of a finding, worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// The policy contradicts itself, or breaks what its severity guarantees.
    Error,
    /// The policy most likely does not do what its author wants.
    Warning,
    /// For information.
    Note,
}

impl Level {
    /// The level's name.
    #[must_use]
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }
}

macro_rules! codes {
    ($($name:ident = $code:literal, $level:ident, $meaning:literal;)*) => {
        /// The kinds of findings. The codes are stable: scripts may name them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Code {
            $(#[doc = $meaning] $name,)*
        }

        impl Code {
            /// All codes, in the order in which they are checked.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// The code's text.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name => $code,)*
                }
            }

            /// The level of the finding.
            #[must_use]
            pub const fn level(self) -> Level {
                match self {
                    $(Self::$name => Level::$level,)*
                }
            }

            /// The meaning, in one sentence without a full stop.
            #[must_use]
            #[cfg(test)]
            pub(crate) const fn meaning(self) -> &'static str {
                match self {
                    $(Self::$name => $meaning,)*
                }
            }
        }
    };
}

codes! {
    CriticalFailsOpen = "critical-fails-open", Error,
        "A critical endpoint with `fail = \"open\"`: a failover or an unreachable store may cause a second \
         execution";
    CriticalLocal = "critical-local", Error,
        "A critical endpoint with `consistency = \"local\"`: two regions may each execute a request, or, with \
         `on_lapse = \"hold\"`, the endpoint is served as `home`";
    CriticalOff = "critical-off", Error, "A critical endpoint with `stage = \"off\"`: it is not protected at all";
    LocalWithoutRegrant = "local-without-regrant", Error,
        "A high endpoint with `consistency = \"local\"` and no `on_lapse`: its keys cannot be held, so a failed request \
         is executed again";
    StrictFailsOpen = "strict-fails-open", Error,
        "`stage = \"strict\"` with `fail = \"open\"`: `strict` never executes a request unprotected, and `open` \
         does";
    RetentionBelowRetryWindow = "retention-below-retry-window", Error,
        "The retention is shorter than the time for which callers retry: a late retry is executed as a new request";
    RetentionBelowLease = "retention-below-lease", Error,
        "The retention is shorter than the lease: a response may be removed before the lease of the first attempt \
         would have expired";
    SuccessNotStored = "success-not-stored", Error,
        "No 2xx status is stored: retries of successful requests get no replay";
    EndpointInvalid = "endpoint-invalid", Error,
        "An endpoint that is a whole URL, or a list in one text: the policy would have no effect there";
    CriticalNotRequired = "critical-not-required", Warning, "A critical endpoint that accepts requests without a key";
    CriticalRegrants = "critical-regrants", Warning,
        "A critical endpoint with `on_lapse = \"regrant\"`: a request whose first attempt is only slow is executed \
         a second time";
    CriticalWithoutOwner = "critical-without-owner", Warning,
        "A critical endpoint without an owner, who would be contacted when an outcome is unknown";
    LoweredWithoutJustification = "lowered-without-justification", Warning,
        "A critical or high endpoint that guarantees less than the defaults of its severity, without a \
         justification";
    HoldButDuplicates = "hold-but-duplicates", Warning,
        "`on_lapse = \"hold\"` with `fail = \"open\"`, which allows a second execution anyway, or with `consistency \
         = \"local\"`, which is then served as `home`";
    LeaseShort = "lease-short", Warning,
        "A lease of less than a second: one pause of the service, or one lost packet, ends it";
    LeaseLong = "lease-long", Note,
        "A lease of more than ten minutes: when a service dies, its keys are blocked that long";
    RetryWindowUnknown = "retry-window-unknown", Note,
        "A critical endpoint without a `retry_window`: whether the retention is long enough cannot be checked";
    FingerprintVolatile = "fingerprint-volatile", Warning,
        "The fingerprint covers a header that changes with every attempt, or what a name with `*` was meant to leave \
         out: each retry is a mismatch";
    FingerprintIgnoresMoney = "fingerprint-ignores-money", Warning,
        "The fingerprint omits a member or parameter that names an amount or a recipient: a retry with another \
         value gets the old response";
    FingerprintNarrow = "fingerprint-narrow", Note,
        "The fingerprint covers only the members in `keep`: requests that differ in others are the same, also in \
         members that are added later, or that a name with `*` was meant to cover";
    StoresPassingFailure = "stores-passing-failure", Warning,
        "A status of a temporary failure is stored: every retry gets it until the retention ends";
    ClientRateWithoutEffect = "client-rate-without-effect", Warning,
        "The rate for one client is higher than the rate for all clients together";
    QuotaBelowRate = "quota-below-rate", Warning,
        "At the allowed rate, the quota of keys is used up before the first of them expires";
    LoweredForTenant = "lowered-for-tenant", Warning,
        "A policy for a tenant takes precedence over one for the endpoint, and guarantees less";
    CatchAllLowersDefault = "catch-all-lowers-default", Warning,
        "A pattern for all endpoints gives those without a policy of their own less than the `high` defaults";
    EndpointMatchesNothing = "endpoint-matches-nothing", Warning,
        "An endpoint that no request has as its name, unless the service names its endpoints itself: the policy has \
         no effect there";
    EquallySpecific = "equally-specific", Warning,
        "Two policies are equally specific for one request, as `GET /v1/{id}` and `GET /v1/{name}` are: the one \
         with the worse severity applies";
    FileWithoutPolicy = "file-without-policy", Warning, "A file without a policy";
}

/// One finding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Its kind.
    pub code: Code,
    /// The policy, if the finding is about one.
    pub policy: Option<PolicyName>,
    /// The file that the policy was read from.
    pub file: String,
    /// The field, if the finding is about one.
    pub field: Option<&'static str>,
    /// What is wrong, and how to fix it.
    pub text: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { code, policy, file, field, text } = self;
        write!(f, "{}: {file}: ", code.level().as_str())?;
        if let Some(policy) = policy {
            write!(f, "policy {policy}: ")?;
        }
        if let Some(field) = field {
            write!(f, "{field}: ")?;
        }
        write!(f, "{text} [{}]", code.as_str())
    }
}

/// Returns all findings: first files without a policy, then by policy, in the order of the codes.
#[must_use]
pub fn lint(set: &PolicySet) -> Vec<Finding> {
    let rules = set.rules();
    let without_policy = |file: &str| Finding {
        code: Code::FileWithoutPolicy,
        policy: None,
        file: file.to_owned(),
        field: None,
        text: "has no policy, and so no effect: write [policy.NAME] with endpoints and severity, or omit the file"
            .to_owned(),
    };
    let mut findings: Vec<Finding> = set.empty_files().map(without_policy).collect();
    findings.extend(PolicySet::ties(&rules).iter().filter_map(tie_finding));
    for (name, policy) in set.policies() {
        findings.extend(lint_contract(name, policy));
        let found = &mut |code, field, text| findings.push(finding(name, policy, code, field, text));
        matching(name, policy, &rules, found);
        endpoints(&policy.document, found);
        wildcards(&policy.document, found);
    }
    findings.sort_by(|a, b| (&a.policy, a.code).cmp(&(&b.policy, b.code)));
    findings
}

/// Returns the findings on what one policy guarantees, without those on the endpoints that it selects.
#[must_use]
pub(crate) fn lint_contract(name: &PolicyName, policy: &Policy) -> Vec<Finding> {
    let mut findings = Vec::new();
    let found = &mut |code, field, text| findings.push(finding(name, policy, code, field, text));
    let contract = &policy.complete.contract;
    severity(contract, found);
    if contract.severity == Severity::High
        && contract.consistency == Consistency::Local
        && policy.document.on_lapse.is_none()
    {
        let text = "local keys cannot be held, so a failed request runs again: write on_lapse = \"regrant\" if that is safe, \
            or omit consistency";
        found(Code::LocalWithoutRegrant, "on_lapse", text.to_owned());
    }
    ownership(policy, found);
    times(contract, found);
    fingerprint(&policy.document, found);
    responses(contract, found);
    limits(contract, found);
    findings
}

type Reporter<'a> = &'a mut dyn FnMut(Code, &'static str, String);

fn finding(name: &PolicyName, policy: &Policy, code: Code, field: &'static str, text: String) -> Finding {
    Finding { code, policy: Some(name.clone()), file: policy.file.clone(), field: Some(field), text }
}

/// Finds contradictions among severity, stage, fail mode, consistency and `on_lapse`.
fn severity(contract: &Contract, found: Reporter<'_>) {
    if contract.stage == Stage::Strict && contract.fail == FailMode::Open {
        found(
            Code::StrictFailsOpen,
            "fail",
            "strict never executes a request unprotected: set fail = \"closed\", or stage = \"required\"".to_owned(),
        );
    }
    if contract.severity != Severity::Critical {
        let but = match (contract.fail, contract.consistency) {
            (FailMode::Open, _) => "with fail = \"open\" it may be executed twice anyway",
            (FailMode::Closed, Consistency::Local) => "a region cannot hold keys of others, so local is served as home",
            (FailMode::Closed, Consistency::Home | Consistency::Global) => return,
        };
        if contract.insists_on_hold() {
            let text = format!("a lapsed key is held, but {but}: change one of the two fields");
            found(Code::HoldButDuplicates, "on_lapse", text);
        }
        return;
    }
    if contract.fail == FailMode::Open {
        let text = "a failover may cause a second execution: set fail = \"closed\", or a lower severity";
        found(Code::CriticalFailsOpen, "fail", text.to_owned());
    }
    if contract.consistency == Consistency::Local {
        let text = match contract.on_lapse {
            OnLapse::Regrant => "two regions may each execute a request: write home or global, or a lower severity",
            OnLapse::Hold => "a region cannot hold keys of others, so local is served as home: write home or global",
        };
        found(Code::CriticalLocal, "consistency", text.to_owned());
    }
    match contract.stage {
        Stage::Off => {
            let text = "the endpoint is not protected at all: begin with observe, and continue to required";
            found(Code::CriticalOff, "stage", text.to_owned());
        }
        Stage::Observe | Stage::Optional => {
            let text = "requests without a key are executed unprotected: write required once every caller sends one";
            found(Code::CriticalNotRequired, "stage", text.to_owned());
        }
        Stage::Required | Stage::Strict => {}
    }
    if contract.on_lapse == OnLapse::Regrant {
        let text = "a request that is only slow is executed again: write hold, unless its target checks fencing tokens";
        found(Code::CriticalRegrants, "on_lapse", text.to_owned());
    }
}

/// Checks that the policy has an owner, and a justification for weaker guarantees.
fn ownership(policy: &Policy, found: Reporter<'_>) {
    let contract = &policy.complete.contract;
    let critical = contract.severity == Severity::Critical;
    if critical && policy.document.owner.is_none() {
        let text = "name who decides when an outcome is unknown";
        found(Code::CriticalWithoutOwner, "owner", text.to_owned());
    }
    if policy.document.justification.is_some() || contract.severity > Severity::High {
        return;
    }
    // Limits, shorter leases and fewer headers are common. These fields are what a severity guarantees.
    const GUARANTEES: [&str; 5] = ["stage", "consistency", "fail", "on_lapse", "retention"];
    let default = Document::defaults(contract.severity).into_complete().contract;
    let mut lowered = diff::shortened(&default, contract);
    lowered.retain(|field| GUARANTEES.contains(field));
    if !lowered.is_empty() {
        let fields = lowered.join(", ");
        let text = format!("explain why the policy is weaker than the default of {} in {fields}", contract.severity);
        found(Code::LoweredWithoutJustification, "justification", text);
    }
}

/// Checks leases, retention and retry windows.
fn times(contract: &Contract, found: Reporter<'_>) {
    const SECOND_MS: u32 = 1_000;
    const TEN_MINUTES_MS: u32 = 600_000;
    let (lease, retention) = (Span::from_ms(contract.lease_ms.into()), Span::from_ms(contract.retention_ms));
    match contract.retry_window_ms {
        Some(window) if window > contract.retention_ms => {
            let window = Span::from_ms(window);
            let text = format!("callers retry for {window}, but responses are kept for {retention}: keep them longer");
            found(Code::RetentionBelowRetryWindow, "retention", text);
        }
        None if contract.severity == Severity::Critical => {
            let text = format!("write how long callers retry: a retention of {retention} may be too short");
            found(Code::RetryWindowUnknown, "retry_window", text);
        }
        Some(_) | None => {}
    }
    if contract.retention_ms < contract.lease_ms.into() {
        let text = format!("{retention} is shorter than the lease of {lease}: write at least the time of an attempt");
        found(Code::RetentionBelowLease, "retention", text);
    }
    if contract.lease_ms < SECOND_MS {
        found(
            Code::LeaseShort,
            "lease",
            format!("one pause of the service can exceed {lease}: write a second or more"),
        );
    }
    if contract.lease_ms > TEN_MINUTES_MS {
        let text = format!("if a service dies, its keys are blocked for {lease}: use a shorter lease, and extend it");
        found(Code::LeaseLong, "lease", text);
    }
}

/// Headers that change with every attempt.
const VOLATILE: [&str; 10] = [
    "authorization",
    "content-length",
    "cookie",
    "date",
    "idempotency-key",
    "traceparent",
    "tracestate",
    "user-agent",
    "x-correlation-id",
    "x-request-id",
];

/// Names of body members that hold an amount or a recipient.
const MONEY: [&str; 12] = [
    "account",
    "amount",
    "beneficiary",
    "currency",
    "destination",
    "iban",
    "payee",
    "price",
    "quantity",
    "recipient",
    "total",
    "value",
];

fn fingerprint(document: &Document, found: Reporter<'_>) {
    let headers = document.fingerprint.headers.as_deref().unwrap_or_default();
    let volatile: Vec<String> =
        headers.iter().map(|name| name.to_ascii_lowercase()).filter(|name| VOLATILE.contains(&name.as_str())).collect();
    if !volatile.is_empty() {
        let text =
            format!("{} changes with every attempt, so each retry is a mismatch: remove it", volatile.join(", "));
        found(Code::FingerprintVolatile, "fingerprint.headers", text);
    }
    let names_money = |name: &&str| {
        let last = name.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
        last.split('_').any(|word| MONEY.contains(&word))
    };
    let fields = &document.fingerprint;
    for (field, left_out) in
        [("fingerprint.leave_out", &fields.leave_out), ("fingerprint.leave_out_query", &fields.leave_out_query)]
    {
        let money: Vec<&str> = left_out.iter().flatten().map(String::as_str).filter(names_money).collect();
        if !money.is_empty() {
            let names = money.join(", ");
            let text = format!("omits {names}, so a retry with another value gets the old response: remove it");
            found(Code::FingerprintIgnoresMoney, field, text);
        }
    }
    for (field, keep) in [("fingerprint.keep", &fields.keep), ("fingerprint.keep_query", &fields.keep_query)] {
        if keep.is_some() {
            let text = "requests that differ only in other parts are the same: leave_out lists those, and is safer";
            found(Code::FingerprintNarrow, field, text.to_owned());
        }
    }
}

/// Finds names with `*` in a fingerprint. `response.leave_out` has such wildcards, but here `*` is only a character.
///
/// A member can have that name, so this is not part of [`lint_contract`], whose findings fail `governance check`.
fn wildcards(document: &Document, found: Reporter<'_>) {
    let fields = &document.fingerprint;
    let omits = (Code::FingerprintVolatile, "leaves nothing out, and a retry with another value there is a mismatch");
    let covers =
        (Code::FingerprintNarrow, "covers nothing, and a request with another value there gets the old response");
    for (field, names, (code, effect)) in [
        ("fingerprint.leave_out", &fields.leave_out, omits),
        ("fingerprint.leave_out_query", &fields.leave_out_query, omits),
        ("fingerprint.keep", &fields.keep, covers),
        ("fingerprint.keep_query", &fields.keep_query, covers),
        ("fingerprint.headers", &fields.headers, covers),
    ] {
        for name in names.iter().flatten().filter(|name| name.contains('*')) {
            found(code, field, format!("* is no wildcard here, so {name:?} {effect}: list each name or index"));
        }
    }
}

fn responses(contract: &Contract, found: Reporter<'_>) {
    if contract.statuses.stored_unless_default().is_some_and(|stored| stored.range(200..300).next().is_none()) {
        let text = "has no 2xx status, so no successful response is replayed: add \"2xx\"";
        found(Code::SuccessNotStored, "response.statuses", text.to_owned());
    }
    // Unless the policy names it, `Retry-After` decides whether such a response is stored.
    let passing = |status: &&u16| matches!(**status, 408 | 425 | 429 | 500..=599);
    let stored: Vec<&u16> = contract.statuses.always_stored().iter().filter(passing).collect();
    if let (Some(first), Some(last)) = (stored.first(), stored.last()) {
        let which = if first == last { first.to_string() } else { format!("{first} to {last}") };
        let text = format!("{which} may be temporary, and every retry would get it: add it to skip_statuses");
        found(Code::StoresPassingFailure, "response.statuses", text);
    }
}

fn limits(contract: &Contract, found: Reporter<'_>) {
    let limits = &contract.limits;
    let Some(rate) = limits.keys_per_second else { return };
    if let Some(client) = limits.keys_per_second_per_client.filter(|client| *client > rate) {
        let text = format!("{client} for one client has no effect, because all clients together have {rate}: lower it");
        found(Code::ClientRateWithoutEffect, "limits.keys_per_second_per_client", text);
    }
    let kept = u128::from(rate) * u128::from(contract.retention_ms) / 1_000;
    if let Some(quota) = limits.max_keys.filter(|quota| u128::from(*quota) < kept) {
        let retention = Span::from_ms(contract.retention_ms);
        let text = format!(
            "{rate} per second over {retention} are {kept} keys, but the quota is {quota}: raise it, or lower the rate"
        );
        found(Code::QuotaBelowRate, "limits.max_keys", text);
    }
}

/// Finds endpoints that match no request.
fn endpoints(document: &Document, found: Reporter<'_>) {
    for pattern in document.endpoints.iter().filter_map(|text| Pattern::parse(text).ok()) {
        if let Some(advice) = unmatchable::advice(&pattern) {
            let code =
                if unmatchable::is_no_name(&pattern) { Code::EndpointInvalid } else { Code::EndpointMatchesNothing };
            found(code, "endpoints", format!("{:?}: {advice}", pattern.to_string()));
        }
    }
}

/// Reports two policies that are equally specific for an endpoint. The first one applies.
fn tie_finding((rule, other, endpoint): &(&Rule<'_>, &Rule<'_>, EndpointName)) -> Option<Finding> {
    let text = || {
        format!(
            "{:?} here and {:?} of policy {} ({}) are equally specific, and {:?} matches both: policy {} applies to \
             it, so use more specific names here",
            other.target.to_string(),
            rule.target.to_string(),
            rule.name,
            rule.policy.file,
            endpoint.as_str(),
            rule.name
        )
    };
    (rule.name != other.name).then(|| Finding {
        code: Code::EquallySpecific,
        policy: Some(other.name.clone()),
        file: other.policy.file.clone(),
        field: Some("endpoints"),
        text: text(),
    })
}

/// Finds policies that lower the severity of endpoints that no policy names, or that another one names for all tenants.
fn matching(name: &PolicyName, policy: &Policy, rules: &[Rule<'_>], found: Reporter<'_>) {
    let severity = policy.complete.contract.severity;
    let catches_all = |target: &crate::rules::policy::pattern::Target| target.pattern.as_endpoint().as_str() == "*";
    if severity > Severity::High && policy.targets.iter().any(catches_all) {
        let text = format!("endpoints without another policy get {severity} instead of high: list the endpoints");
        found(Code::CatchAllLowersDefault, "endpoints", text);
    }
    for target in policy.targets.iter().filter(|target| target.tenant.is_some()) {
        let tenant: Option<&TenantId> = target.tenant.as_ref();
        let stricter = |rule: &&Rule<'_>| {
            let other = rule.target;
            // The endpoint, or a sample of the pattern, that the other policy names for all tenants.
            let taken = other.tenant.is_none() && target.matches(tenant, &other.pattern.sample());
            taken && rule.name != name && rule.policy.complete.contract.severity < severity
        };
        if let (Some(rule), Some(tenant)) = (rules.iter().find(stricter), tenant) {
            let text = format!(
                "{:?} has severity {severity} for tenant {tenant} through this policy, but {} for others (policy {})",
                rule.target.pattern.as_endpoint().as_str(),
                rule.policy.complete.contract.severity,
                rule.name
            );
            found(Code::LoweredForTenant, "tenants", text);
            return;
        }
    }
}

#[cfg(test)]
mod tests;
