//! The validated form of a complete policy document: every value is within its bounds and has the type that the store
//! uses.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;

use holdfast_client::fingerprint::{FingerprintError, MAX_MEMBERS, Members, Parameters, Pointer, Selection};
use holdfast_client::http::{ALL_HEADERS, is_credential, is_never_stored};

use crate::base::limits;
use crate::base::time::Span;
use crate::rules::ending::statuses::NamedStatuses;
use crate::rules::ending::{self, AfterFailure};
use crate::rules::policy::document::{Document, FingerprintFields, Limits, ResponseFields};
use crate::rules::policy::exemption::ChecklistRow;
use crate::rules::policy::response_filter::ResponseFilter;
use crate::rules::policy::{Consistency, FailMode, Severity, Stage};
use crate::rules::reservation::record::{GrantTerms, OnLapse};

/// An invalid field, and how to correct it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {why}")]
pub struct FieldError {
    /// The name of the field, as in [`crate::rules::policy::document::FIELDS`].
    pub field: &'static str,
    /// What is wrong, and how to fix it.
    pub why: String,
}

/// The guarantees for an endpoint's keys. Every value is within its bounds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contract {
    /// How bad a double execution is.
    pub severity: Severity,
    /// The rollout stage.
    pub stage: Stage,
    /// Which region grants keys, and what has to be committed before a response.
    pub consistency: Consistency,
    /// Whether keys in doubt, and requests while the store is unreachable, are executed or refused.
    pub fail: FailMode,
    /// What happens to a key when its lease ends without an outcome.
    pub on_lapse: OnLapse,
    /// `on_lapse` is `hold` only because the severity is `high`: middleware stores a 5xx, a saga resumes, and a program may
    /// say that its work is safe to repeat.
    pub holds_by_default: bool,
    /// The URL at which the service is asked about held keys.
    pub check: Option<String>,
    /// The lease of a grant, in milliseconds.
    pub lease_ms: u32,
    /// How long a completed record is kept, in milliseconds.
    pub retention_ms: u64,
    /// How long callers retry, in milliseconds, if the policy states it.
    pub retry_window_ms: Option<u64>,
    /// The request header that names the client, in lower case; `None` for `User-Agent`.
    pub client_header: Option<String>,
    /// Which parts of a request the fingerprint covers.
    pub selection: Selection,
    /// The headers and cookies that identify no caller, by their names as clients report them.
    pub caller_ignores: Vec<String>,
    /// The statuses whose responses are stored or not, unlike by default.
    pub statuses: NamedStatuses,
    /// The response headers that are stored, in lower case.
    pub headers: BTreeSet<String>,
    /// The largest body that is stored, in bytes.
    pub max_body_bytes: u64,
    /// What the store omits of a response.
    pub response_filter: ResponseFilter,
    /// Quotas and rates of the endpoint.
    pub limits: Limits,
}

impl Contract {
    /// Whether the endpoint is critical, and refuses keys in doubt.
    #[must_use]
    pub(crate) fn is_stopped_by_doubt(&self) -> bool {
        self.severity == Severity::Critical && self.fail == FailMode::Closed
    }

    /// Whether someone has chosen `hold`, by the severity `critical` or by writing it. No program can overrule that.
    pub(crate) fn insists_on_hold(&self) -> bool {
        self.on_lapse == OnLapse::Hold && !self.holds_by_default
    }

    /// Whether this response header is stored.
    pub(crate) fn stores_header(&self, name: &str) -> bool {
        self.headers.contains(name) || (!is_credential(name) && self.headers.contains(ALL_HEADERS))
    }

    /// Validates a complete document: one in which every field that has a default is set.
    ///
    /// # Errors
    /// All fields whose value is out of bounds or meaningless.
    pub(crate) fn validate(document: &Document) -> Result<Self, Vec<FieldError>> {
        let mut check = Check::default();
        check.text("owner", document.owner.as_deref(), limits::MAX_ACTOR_BYTES);
        check.text("justification", document.justification.as_deref(), limits::MAX_REASON_BYTES);
        for (row, exemption) in document.exempt.iter().flatten() {
            check.reason(*row, &exemption.reason);
        }
        check.limits(&document.limits);
        check.check_url(document);
        let lease_bounds = u64::from(*limits::LEASE_MS.start())..=u64::from(*limits::LEASE_MS.end());
        let lease_ms = check.span("lease", document.lease, &lease_bounds).and_then(|ms| u32::try_from(ms).ok());
        let retention_ms = check.span("retention", document.retention, &limits::RETENTION_MS);
        let retry_window_ms = check.span("retry_window", document.retry_window, &limits::RETENTION_MS);
        let client_header = check.client_header(document.client_header.as_slice());
        let selection = check.selection(&document.fingerprint);
        let ResponseFields {
            statuses,
            skip_statuses,
            headers,
            max_body_bytes,
            outcome_only,
            leave_out,
            leave_out_headers,
        } = &document.response;
        let listed = check.statuses("response.statuses", statuses.as_deref());
        let single = statuses.iter().flatten().filter_map(|text| text.parse().ok()).collect();
        let statuses =
            NamedStatuses::new(&listed, &single, &check.statuses("response.skip_statuses", skip_statuses.as_deref()));
        let caller_ignores = check.ignored_fields(document.caller_ignores.as_deref().unwrap_or_default());
        let why = "is never replayed, because it belongs to one connection, time, caller or trace";
        let is_refused = |name: &str| is_never_stored(name) && name != "set-cookie";
        let headers = check.headers("response.headers", headers.as_deref().unwrap_or_default(), is_refused, why);
        let max_body = 1..=u64::try_from(limits::MAX_ENVELOPE_BODY_BYTES).unwrap_or(u64::MAX);
        check.count("response.max_body_bytes", *max_body_bytes, &max_body);
        let response_filter = ResponseFilter {
            outcome_only: outcome_only.unwrap_or_default(),
            members: check.omitted_members(leave_out.as_deref().unwrap_or_default()),
            headers: check.omitted_headers(leave_out_headers.as_deref().unwrap_or_default()),
        };
        let complete = || {
            Some(Self {
                severity: document.severity,
                stage: document.stage?,
                consistency: document.consistency?,
                fail: document.fail?,
                on_lapse: document.on_lapse?,
                holds_by_default: document.severity == Severity::High && document.on_lapse? == OnLapse::Hold,
                check: document.check.clone(),
                lease_ms: lease_ms?,
                retention_ms: retention_ms?,
                retry_window_ms,
                client_header,
                selection: selection?,
                caller_ignores,
                statuses,
                headers,
                max_body_bytes: (*max_body_bytes)?,
                response_filter,
                limits: document.limits.clone(),
            })
        };
        match complete() {
            Some(contract) if check.wrong.is_empty() => Ok(contract),
            Some(_) | None => Err(check.wrong),
        }
    }

    /// What decides how an attempt ends, for a program that says that its work is safe to repeat, or for another.
    pub(crate) const fn ending_terms(&self, is_repeatable: bool) -> ending::Terms<'_> {
        let after_failure = AfterFailure::of(self.on_lapse, self.holds_by_default, is_repeatable);
        ending::Terms { after_failure, statuses: &self.statuses }
    }

    /// The terms of a grant under this revision of the policy.
    #[must_use]
    pub(crate) const fn terms(&self, policy_revision: u32) -> GrantTerms {
        GrantTerms {
            policy_revision,
            lease_ms: self.lease_ms,
            on_lapse: self.on_lapse,
            retention_ms: self.retention_ms,
        }
    }
}

/// Collects the invalid fields.
#[derive(Default)]
struct Check {
    wrong: Vec<FieldError>,
}

impl Check {
    fn wrong(&mut self, field: &'static str, why: impl fmt::Display) {
        self.wrong.push(FieldError { field, why: why.to_string() });
    }

    fn text(&mut self, field: &'static str, text: Option<&str>, most: usize) {
        let Some(text) = text else { return };
        let length = if text.trim().is_empty() { 0 } else { text.len() };
        if !(1..=most).contains(&length) {
            self.wrong(field, format!("has {length} bytes: write 1 to {most}, or omit it"));
        }
        if text.chars().any(char::is_control) {
            self.wrong(field, "has a control character: write one line of text");
        }
    }

    fn check_url(&mut self, document: &Document) {
        let Some(url) = &document.check else { return };
        if let Err(why) = validate_check_url(url) {
            self.wrong("check", why);
        }
        if document.on_lapse == Some(OnLapse::Regrant) {
            self.wrong("check", "is never asked, because no key is held: write on_lapse = \"hold\", or omit the check");
        }
    }

    fn reason(&mut self, row: ChecklistRow, reason: &str) {
        let (row, most) = (row.as_str(), limits::MAX_REASON_BYTES);
        let length = if reason.trim().is_empty() { 0 } else { reason.len() };
        if !(1..=most).contains(&length) {
            self.wrong("exempt", format!("the reason for {row} has {length} bytes: write 1 to {most}"));
        }
        if reason.chars().any(char::is_control) {
            self.wrong("exempt", format!("the reason for {row} has a control character: write one line of text"));
        }
    }

    fn span(&mut self, field: &'static str, span: Option<Span>, bounds: &RangeInclusive<u64>) -> Option<u64> {
        let span = span?;
        if bounds.contains(&span.ms()) {
            return Some(span.ms());
        }
        let (least, most) = (Span::from_ms(*bounds.start()), Span::from_ms(*bounds.end()));
        self.wrong(field, format!("{span} is out of bounds: write {least} to {most}"));
        None
    }

    fn count(&mut self, field: &'static str, count: Option<u64>, bounds: &RangeInclusive<u64>) {
        if let Some(count) = count.filter(|count| !bounds.contains(count)) {
            self.wrong(field, format!("{count} is out of bounds: write {} to {}", bounds.start(), bounds.end()));
        }
    }

    fn limits(&mut self, limits: &Limits) {
        let Limits { keys_per_second, keys_per_second_per_client, keys_per_second_per_scope, max_keys, max_bytes } =
            limits;
        self.count("limits.keys_per_second", *keys_per_second, &limits::KEYS_PER_SECOND);
        self.count("limits.keys_per_second_per_client", *keys_per_second_per_client, &limits::KEYS_PER_SECOND);
        self.count("limits.keys_per_second_per_scope", *keys_per_second_per_scope, &limits::KEYS_PER_SECOND);
        self.count("limits.max_keys", *max_keys, &limits::QUOTA_KEYS);
        self.count("limits.max_bytes", *max_bytes, &limits::QUOTA_BYTES);
    }

    /// The value becomes a label of metrics and is logged, so it must not be a secret.
    fn client_header(&mut self, written: &[String]) -> Option<String> {
        const SECRETS: [&str; 6] =
            ["authorization", "proxy-authorization", "cookie", "x-api-key", "api-key", "idempotency-key"];
        let why = "would appear in metrics and logs: name a header that has only the client's name and version";
        self.headers("client_header", written, |name| SECRETS.contains(&name), why).pop_first()
    }

    /// Headers are written in any case, and with `_` for `-`. The names of cookies are exact.
    fn ignored_fields(&mut self, written: &[String]) -> Vec<String> {
        const FIELD: &str = "caller_ignores";
        if written.len() > limits::MAX_IGNORED_FIELDS {
            self.wrong(FIELD, format!("has {} names: write at most {}", written.len(), limits::MAX_IGNORED_FIELDS));
        }
        let mut names = BTreeSet::new();
        for text in written {
            let name = match text.split_once(':').filter(|(kind, _)| kind.eq_ignore_ascii_case("cookie")) {
                Some((_, cookie)) => Some(format!("cookie:{}", cookie.trim())),
                None => http::HeaderName::try_from(text).ok().map(|name| name.as_str().replace('_', "-")),
            };
            let is_valid = |name: &String| {
                name.len() <= limits::MAX_FIELD_NAME_BYTES
                    && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'*')
            };
            match name.filter(is_valid) {
                Some(name) if ["authorization", "cookie", "cookie:"].contains(&name.as_str()) => {
                    self.wrong(
                        FIELD,
                        format!("without {name}, strangers would get responses: name the caller, or single cookies"),
                    );
                }
                Some(name) => drop(names.insert(name)),
                None => self
                    .wrong(FIELD, format!("{text:?} is not a whole name: write one such as x-shelf or cookie:theme")),
            }
        }
        names.into_iter().collect()
    }

    fn selection(&mut self, fields: &FingerprintFields) -> Option<Selection> {
        let FingerprintFields { headers, keep, leave_out, keep_query, leave_out_query } = fields;
        let headers = headers.as_deref().unwrap_or_default();
        if headers.len() > limits::MAX_FINGERPRINT_HEADERS {
            let most = limits::MAX_FINGERPRINT_HEADERS;
            self.wrong("fingerprint.headers", format!("names {} headers: name at most {most}", headers.len()));
            return None;
        }
        if let Err(error) = Selection::new(headers, Members::All) {
            self.wrong("fingerprint.headers", error);
            return None;
        }
        let (field, members) = match (keep, leave_out) {
            (Some(_), Some(_)) => {
                self.wrong("fingerprint.keep", "keep and leave_out are both set: use one of them");
                return None;
            }
            (Some(keep), None) => ("fingerprint.keep", pointers(keep).map(Members::Only)),
            (None, Some(leave_out)) => ("fingerprint.leave_out", pointers(leave_out).map(Members::Without)),
            (None, None) => ("fingerprint.headers", Ok(Members::All)),
        };
        let parameters = self.parameters(keep_query.as_deref(), leave_out_query.as_deref());
        match members.and_then(|members| Selection::new(headers, members)) {
            Ok(selection) => Some(selection.with_parameters(parameters?)),
            Err(error) => {
                self.wrong(field, error);
                None
            }
        }
    }

    fn parameters(&mut self, keep: Option<&[String]>, leave_out: Option<&[String]>) -> Option<Parameters> {
        let (field, parameters) = match (keep, leave_out) {
            (Some(_), Some(_)) => {
                let why = "keep_query and leave_out_query are both set: use one of them";
                self.wrong("fingerprint.keep_query", why);
                return None;
            }
            (Some(keep), None) => ("fingerprint.keep_query", Parameters::only(keep)),
            (None, leave_out) => ("fingerprint.leave_out_query", Parameters::without(leave_out.unwrap_or_default())),
        };
        parameters.map_err(|error| self.wrong(field, error)).ok()
    }

    fn statuses(&mut self, field: &'static str, written: Option<&[String]>) -> BTreeSet<u16> {
        let written = written.unwrap_or_default();
        if written.len() > limits::MAX_POLICY_STATUSES {
            let most = limits::MAX_POLICY_STATUSES;
            self.wrong(field, format!("names {} statuses: name at most {most}, or their class", written.len()));
        }
        let mut statuses = BTreeSet::new();
        for text in written {
            match status_range(text) {
                Some(range) => statuses.extend(range),
                None => {
                    self.wrong(field, format!("{text:?} is not a status: write 200 to 599, or a class such as 2xx"));
                }
            }
        }
        statuses
    }

    fn omitted_members(&mut self, written: &[String]) -> Vec<Pointer> {
        let members = match written.len() {
            count if count > MAX_MEMBERS => Err(FingerprintError::TooManyMembers { count }),
            _ => pointers(written),
        };
        members.map_err(|error| self.wrong("response.leave_out", error)).unwrap_or_default()
    }

    fn omitted_headers(&mut self, written: &[String]) -> BTreeSet<String> {
        const NEEDED: [&str; 4] = ["content-encoding", "content-type", "grpc-encoding", "grpc-status"];
        let is_needed = |name: &str| NEEDED.contains(&name) || name.starts_with("holdfast-");
        let why = "is needed to read a replay: remove it from the list, or set response.outcome_only";
        self.headers("response.leave_out_headers", written, is_needed, why)
    }

    /// Parses header names. `why` is the error for one that `is_refused`.
    fn headers(
        &mut self,
        field: &'static str,
        written: &[String],
        is_refused: fn(&str) -> bool,
        why: &str,
    ) -> BTreeSet<String> {
        if written.len() > limits::MAX_HEADERS {
            self.wrong(field, format!("names {} headers: name at most {}", written.len(), limits::MAX_HEADERS));
        }
        let mut headers = BTreeSet::new();
        for text in written {
            match http::HeaderName::try_from(text.as_str()) {
                Ok(name) if is_refused(name.as_str()) => self.wrong(field, format!("{name} {why}")),
                Ok(name) if name.as_str().len() <= limits::MAX_HEADER_NAME_BYTES => {
                    headers.insert(name.as_str().to_owned());
                }
                Ok(_) | Err(_) => {
                    self.wrong(field, format!("{text:?} is not a header name: write one such as location"));
                }
            }
        }
        headers
    }
}

/// # Errors
/// Why this cannot be the URL of a check. The message does not repeat it, because it may have a password.
pub(crate) fn validate_check_url(url: &str) -> Result<(), String> {
    if url.len() > limits::MAX_CHECK_URL_BYTES {
        return Err(format!("has {} bytes: write at most {}", url.len(), limits::MAX_CHECK_URL_BYTES));
    }
    let uri = http::Uri::try_from(url).ok().filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
    match uri.as_ref().and_then(http::Uri::authority) {
        None => Err("is no URL: write one such as http://shop.internal:9000/check".to_owned()),
        Some(host) if host.as_str().contains('@') => {
            Err("has a user or a password: remove it, and verify the signature of each question".to_owned())
        }
        Some(_) => Ok(()),
    }
}

fn pointers(written: &[String]) -> Result<Vec<Pointer>, FingerprintError> {
    written.iter().map(|pointer| Pointer::parse(pointer)).collect()
}

/// Parses `2xx` or `404` into a range of statuses.
#[must_use]
pub(crate) fn status_range(text: &str) -> Option<RangeInclusive<u16>> {
    const FINAL: RangeInclusive<u16> = 200..=599;
    if let Some(class) = text.strip_suffix("xx") {
        let first = class.parse::<u16>().ok().filter(|class| (2..=5).contains(class) && text.len() == 3)? * 100;
        return Some(first..=first + 99);
    }
    let status = text.parse().ok().filter(|status| FINAL.contains(status) && text.len() == 3)?;
    Some(status..=status)
}
