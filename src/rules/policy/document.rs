//! A policy as written in a file. The fields of [`Document`] are the names in the file, the properties of the published
//! JSON Schema and the rows of docs/reference/policies.md.
//!
//! A field that the policy does not set has the default of its severity ([`Document::defaults`]).
//! [`crate::rules::policy::contract`] validates the values together.

use std::collections::BTreeMap;

use holdfast_client::http::ALL_HEADERS;
use serde_json::Value;

use crate::base::limits;
use crate::base::time::Span;
use crate::rules::policy::contract::{Contract, FieldError};
use crate::rules::policy::exemption::{ChecklistRow, Exemption};
use crate::rules::policy::{Callers, Consistency, FailMode, Severity, Stage};
use crate::rules::reservation::record::OnLapse;

/// A policy file: policies by name. A name has 1 to 64 of the characters `A-Z a-z 0-9 _ -`.
#[derive(Debug, serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct PolicyFile {
    /// The policies, by name. Their order has no effect.
    #[serde(default)]
    #[schemars(with = "BTreeMap<String, Document>", extend("propertyNames" = {"pattern": "^[A-Za-z0-9_-]{1,64}$"}))]
    pub policy: BTreeMap<String, toml::Value>,
}

/// The policy for some endpoints. Omitted fields have the defaults of the severity.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Document {
    /// Endpoints that the policy applies to: names such as `POST /v1/charges`, or patterns, in which `{name}` matches
    /// one segment of the path, and one `*` any characters
    #[schemars(length(min = 1, max = limits::MAX_ENDPOINTS_PER_POLICY))]
    pub endpoints: Vec<String>,

    /// Tenants that the policy applies to; all if omitted
    #[schemars(length(min = 1, max = limits::MAX_TENANTS_PER_POLICY))]
    pub tenants: Option<Vec<String>>,

    /// How bad a double execution is. Selects the defaults of all other fields
    pub severity: Severity,

    /// Rollout stage: how requests with and without a key are treated
    pub stage: Option<Stage>,

    /// Which region grants a key, and what has to be committed before the response
    pub consistency: Option<Consistency>,

    /// Whether keys in doubt are granted, and whether requests are executed while the store is unreachable
    pub fail: Option<FailMode>,

    /// What happens to a key whose lease expired: it is granted again, flagged as a possible duplicate, or held until
    /// its outcome is known
    pub on_lapse: Option<OnLapse>,

    /// The URL at which the store asks the service whether a held key was executed. Each node needs it in its `checks_file`
    #[schemars(url)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check: Option<String>,

    /// Lease of a grant: how long an attempt may take, unless it extends the lease
    pub lease: Option<Span>,

    /// How long the response of a completed key is replayed
    pub retention: Option<Span>,

    /// How long callers retry. Used only to check that the retention is longer
    pub retry_window: Option<Span>,

    /// The team that is responsible for the endpoint, or its contact
    #[schemars(length(min = 1, max = limits::MAX_ACTOR_BYTES))]
    pub owner: Option<String>,

    /// Why the policy guarantees less than the defaults of its severity
    #[schemars(length(min = 1, max = limits::MAX_REASON_BYTES))]
    pub justification: Option<String>,

    /// Who calls the endpoint. Used only to measure maturity
    #[serde(skip_serializing_if = "Option::is_none")]
    pub callers: Option<Callers>,

    /// Rows of the checklist that do not have to pass, each with a `reason` and its last day, `until`
    #[schemars(with = "Option<BTreeMap<String, Exemption>>", extend("propertyNames" = {"enum": ChecklistRow::ALL}))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exempt: Option<BTreeMap<ChecklistRow, Exemption>>,

    /// The request header that names the client and its version, such as `x-app-version`, for metrics and for the rate of
    /// a client. If omitted, or if a request lacks it: `User-Agent`, which is the same in all browsers
    #[schemars(length(min = 1, max = limits::MAX_HEADER_NAME_BYTES))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_header: Option<String>,

    /// Headers and cookies that say nothing about the caller, such as `x-shelf` and `cookie:theme`, so that a retry may
    /// differ in them. `host` stands for the host name
    #[schemars(length(max = limits::MAX_IGNORED_FIELDS))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caller_ignores: Option<Vec<String>>,

    /// Which parts of a request the fingerprint covers
    #[serde(default)]
    pub fingerprint: FingerprintFields,

    /// Which responses are stored and replayed, and which parts of them
    #[serde(default)]
    pub response: ResponseFields,

    /// Quotas and rates of the endpoint, counted separately for each tenant. Replays and completions are never refused
    #[serde(default)]
    pub limits: Limits,
}

/// Which parts of a request the fingerprint covers. A retry with another fingerprint is refused.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FingerprintFields {
    /// Headers that the fingerprint covers, besides method, endpoint and body
    #[schemars(length(max = limits::MAX_FINGERPRINT_HEADERS))]
    pub headers: Option<Vec<String>>,

    /// The only members of a JSON body that the fingerprint covers, as JSON Pointers (RFC 6901); all if omitted
    #[schemars(length(min = 1, max = holdfast_client::fingerprint::MAX_MEMBERS))]
    pub keep: Option<Vec<String>>,

    /// Members of a JSON body that the fingerprint omits, as JSON Pointers (RFC 6901): those that change with every
    /// attempt. `*` is no wildcard here
    #[schemars(length(max = holdfast_client::fingerprint::MAX_MEMBERS))]
    pub leave_out: Option<Vec<String>>,

    /// The only query parameters that the fingerprint covers, by name; all if omitted, or if a request has none of
    /// them. Applies to fingerprint version 2 (setting `fingerprint_version`)
    #[schemars(length(min = 1, max = holdfast_client::fingerprint::MAX_PARAMETERS))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_query: Option<Vec<String>>,

    /// Query parameters that the fingerprint omits, by name, such as a timestamp and a signature. Applies to
    /// fingerprint version 2
    #[schemars(length(max = holdfast_client::fingerprint::MAX_PARAMETERS))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leave_out_query: Option<Vec<String>>,
}

/// Which responses are stored and replayed, and which parts of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ResponseFields {
    /// Statuses of responses that are stored: classes such as `2xx`, or single ones such as `404`. A single one and
    /// a 5xx are stored even if they invite a retry
    #[schemars(length(max = limits::MAX_POLICY_STATUSES), inner(regex(pattern = "^[2-5](xx|[0-9][0-9])$")))]
    pub statuses: Option<Vec<String>>,

    /// Exceptions from `statuses`: responses that are returned but not stored. A 4xx among them releases the key, and
    /// a 5xx ends like a crash. No other status changes
    #[schemars(length(max = limits::MAX_POLICY_STATUSES), inner(regex(pattern = "^[2-5](xx|[0-9][0-9])$")))]
    pub skip_statuses: Option<Vec<String>>,

    /// Headers that are stored and replayed. `*` stands for all that can be, except `set-cookie` and other credentials, such as `authorization` and `x-auth-token`
    #[schemars(length(max = limits::MAX_HEADERS))]
    pub headers: Option<Vec<String>>,

    /// Largest body that is stored, in bytes. If a body is larger, only the outcome is stored, and nothing is replayed.
    /// The setting `max_envelope_body_bytes` of the nodes has to be as high
    #[schemars(range(min = 1, max = limits::MAX_ENVELOPE_BODY_BYTES))]
    pub max_body_bytes: Option<u64>,

    /// Whether only the status of a response is stored. A retry is not executed, and gets `replay-unavailable`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome_only: Option<bool>,

    /// Members of a JSON body that are neither stored nor replayed, as JSON Pointers (RFC 6901) in which the token `*`
    /// matches every element or member. If a body is compressed or not JSON, only the outcome is stored
    #[schemars(length(max = holdfast_client::fingerprint::MAX_MEMBERS))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leave_out: Option<Vec<String>>,

    /// Headers and trailers that the store removes, also if `headers` names them or a client ignores that list
    #[schemars(length(max = limits::MAX_HEADERS))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leave_out_headers: Option<Vec<String>>,
}

/// Quotas and rates of an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// New keys per second
    #[schemars(range(min = *limits::KEYS_PER_SECOND.start(), max = *limits::KEYS_PER_SECOND.end()))]
    pub keys_per_second: Option<u64>,

    /// New keys per second and client
    #[schemars(range(min = *limits::KEYS_PER_SECOND.start(), max = *limits::KEYS_PER_SECOND.end()))]
    pub keys_per_second_per_client: Option<u64>,

    /// New keys per second and scope, such as an authenticated user. Keys without a scope are not counted
    #[schemars(range(min = *limits::KEYS_PER_SECOND.start(), max = *limits::KEYS_PER_SECOND.end()))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys_per_second_per_scope: Option<u64>,

    /// Maximum number of stored keys
    #[schemars(range(min = *limits::QUOTA_KEYS.start(), max = *limits::QUOTA_KEYS.end()))]
    pub max_keys: Option<u64>,

    /// Maximum number of stored bytes, including responses
    #[schemars(range(min = *limits::QUOTA_BYTES.start(), max = *limits::QUOTA_BYTES.end()))]
    pub max_bytes: Option<u64>,
}

/// A complete document and its validated form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompletePolicy {
    /// The document with all defaults filled in.
    pub document: Document,
    /// The validated form.
    pub contract: Contract,
}

/// The fields of a contract, in display order. `endpoints` and `tenants` are not among them: they select who gets it.
pub(crate) const FIELDS: [&str; 32] = [
    "severity",
    "stage",
    "consistency",
    "fail",
    "on_lapse",
    "check",
    "lease",
    "retention",
    "retry_window",
    "client_header",
    "caller_ignores",
    "fingerprint.headers",
    "fingerprint.keep",
    "fingerprint.leave_out",
    "fingerprint.keep_query",
    "fingerprint.leave_out_query",
    "response.statuses",
    "response.skip_statuses",
    "response.headers",
    "response.max_body_bytes",
    "response.outcome_only",
    "response.leave_out",
    "response.leave_out_headers",
    "limits.keys_per_second",
    "limits.keys_per_second_per_client",
    "limits.keys_per_second_per_scope",
    "limits.max_keys",
    "limits.max_bytes",
    "owner",
    "justification",
    "callers",
    "exempt",
];

impl Document {
    /// The defaults of a severity. `retry_window`, `client_header`, the limits and the fields from `owner` on have none.
    ///
    /// Severities differ in the possible cost of a double execution (docs/reference/policies.md). All other defaults
    /// are the same.
    #[must_use]
    pub(crate) fn defaults(severity: Severity) -> Self {
        const HOUR_MS: u64 = 3_600_000;
        let (consistency, fail, on_lapse, retention_ms) = match severity {
            Severity::Critical => (Consistency::Home, FailMode::Closed, OnLapse::Hold, 7 * 24 * HOUR_MS),
            Severity::High => (Consistency::Home, FailMode::Closed, OnLapse::Hold, 3 * 24 * HOUR_MS),
            Severity::Medium => (Consistency::Home, FailMode::Open, OnLapse::Regrant, 24 * HOUR_MS),
            Severity::Low => (Consistency::Local, FailMode::Open, OnLapse::Regrant, HOUR_MS),
        };
        Self {
            endpoints: Vec::new(),
            tenants: None,
            severity,
            stage: Some(Stage::Optional),
            consistency: Some(consistency),
            fail: Some(fail),
            on_lapse: Some(on_lapse),
            lease: Some(Span::from_ms(30_000)),
            retention: Some(Span::from_ms(retention_ms)),
            retry_window: None,
            owner: None,
            justification: None,
            callers: None,
            exempt: None,
            client_header: None,
            caller_ignores: None,
            check: None,
            fingerprint: FingerprintFields { headers: texts(&["content-type"]), ..FingerprintFields::default() },
            response: ResponseFields {
                statuses: texts(&["2xx", "3xx", "4xx"]),
                headers: texts(&[ALL_HEADERS]),
                max_body_bytes: u64::try_from(limits::DEFAULT_ENVELOPE_BODY_BYTES).ok(),
                ..ResponseFields::default()
            },
            limits: Limits::default(),
        }
    }

    /// The defaults for an endpoint that no policy names. Never `local`: the severity is a setting of each node, and
    /// regions that disagree on it would each grant the endpoint's keys.
    #[must_use]
    pub(crate) fn defaults_without_policy(severity: Severity) -> Self {
        let defaults = Self::defaults(severity);
        Self { consistency: defaults.consistency.max(Some(Consistency::Home)), ..defaults }
    }

    /// Fills in the defaults of the severity and validates the document.
    ///
    /// # Errors
    /// All values that are out of bounds or meaningless.
    pub fn complete(&self) -> Result<CompletePolicy, Vec<FieldError>> {
        let mut defaults = Self::defaults(self.severity);
        // A region cannot hold a key that another one grants, so the default would silently turn `local` into `home`.
        // Only stored policies can omit the field: lint refuses a new one.
        if self.severity == Severity::High && self.consistency == Some(Consistency::Local) {
            defaults.on_lapse = Some(OnLapse::Regrant);
        }
        let document = self.clone().with_defaults_from(defaults);
        let mut contract = Contract::validate(&document)?;
        contract.holds_by_default &= self.on_lapse.is_none();
        Ok(CompletePolicy { document, contract })
    }

    /// Validates a document of defaults.
    #[must_use]
    pub(crate) fn into_complete(self) -> CompletePolicy {
        let contract = Contract::validate(&self).expect("the defaults of every severity are valid, as a test checks");
        CompletePolicy { document: self, contract }
    }

    /// The value of each of [`FIELDS`]; null if it is not set.
    #[must_use]
    pub fn values(&self) -> Vec<(&'static str, Value)> {
        let document = serde_json::to_value(self).unwrap_or_default();
        let value = |field: &&'static str| {
            let found = document.pointer(&format!("/{}", field.replace('.', "/")));
            (*field, found.cloned().unwrap_or_default())
        };
        FIELDS.iter().map(value).collect()
    }

    /// Takes the values that are missing here from `other`.
    fn with_defaults_from(self, other: Self) -> Self {
        Self {
            endpoints: self.endpoints,
            tenants: self.tenants,
            severity: self.severity,
            stage: self.stage.or(other.stage),
            consistency: self.consistency.or(other.consistency),
            fail: self.fail.or(other.fail),
            on_lapse: self.on_lapse.or(other.on_lapse),
            lease: self.lease.or(other.lease),
            retention: self.retention.or(other.retention),
            retry_window: self.retry_window.or(other.retry_window),
            owner: self.owner.or(other.owner),
            justification: self.justification.or(other.justification),
            callers: self.callers.or(other.callers),
            exempt: self.exempt.or(other.exempt),
            client_header: self.client_header.or(other.client_header),
            caller_ignores: self.caller_ignores.or(other.caller_ignores),
            check: self.check.or(other.check),
            fingerprint: FingerprintFields {
                headers: self.fingerprint.headers.or(other.fingerprint.headers),
                keep: self.fingerprint.keep.or(other.fingerprint.keep),
                leave_out: self.fingerprint.leave_out.or(other.fingerprint.leave_out),
                keep_query: self.fingerprint.keep_query.or(other.fingerprint.keep_query),
                leave_out_query: self.fingerprint.leave_out_query.or(other.fingerprint.leave_out_query),
            },
            response: ResponseFields {
                statuses: self.response.statuses.or(other.response.statuses),
                skip_statuses: self.response.skip_statuses.or(other.response.skip_statuses),
                headers: self.response.headers.or(other.response.headers),
                max_body_bytes: self.response.max_body_bytes.or(other.response.max_body_bytes),
                outcome_only: self.response.outcome_only.or(other.response.outcome_only),
                leave_out: self.response.leave_out.or(other.response.leave_out),
                leave_out_headers: self.response.leave_out_headers.or(other.response.leave_out_headers),
            },
            limits: Limits {
                keys_per_second: self.limits.keys_per_second.or(other.limits.keys_per_second),
                keys_per_second_per_client: self
                    .limits
                    .keys_per_second_per_client
                    .or(other.limits.keys_per_second_per_client),
                keys_per_second_per_scope: self
                    .limits
                    .keys_per_second_per_scope
                    .or(other.limits.keys_per_second_per_scope),
                max_keys: self.limits.max_keys.or(other.limits.max_keys),
                max_bytes: self.limits.max_bytes.or(other.limits.max_bytes),
            },
        }
    }
}

fn texts(texts: &[&str]) -> Option<Vec<String>> {
    Some(texts.iter().map(|text| (*text).to_owned()).collect())
}

/// Formats the value of a field for people.
#[must_use]
pub(crate) fn value_text(value: &Value) -> String {
    match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) if items.is_empty() => "none".to_owned(),
        Value::Array(items) => items.iter().map(value_text).collect::<Vec<_>>().join(", "),
        Value::Object(members) => {
            let members = members.iter().map(|(name, value)| format!("{name}: {}", value_text(value)));
            format!("({})", members.collect::<Vec<_>>().join(", "))
        }
        Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_of_every_severity_hold() {
        // Severity, consistency, fail, on_lapse, lease, retention. All other defaults are the same.
        let expected = [
            "critical home closed hold 30s 7d",
            "high home closed hold 30s 3d",
            "medium home open regrant 30s 1d",
            "low local open regrant 30s 1h",
        ];
        for (severity, expected) in Severity::ALL.into_iter().zip(expected) {
            let defaults = Document::defaults(severity);
            assert!(defaults.complete().is_ok_and(|promise| promise.document == defaults), "{severity}");
            let values = defaults.values();
            let shown = ["severity", "consistency", "fail", "on_lapse", "lease", "retention"]
                .map(|field| values.iter().find(|(name, _)| *name == field).and_then(|(_, value)| value.as_str()));
            assert_eq!(shown.map(Option::unwrap_or_default).join(" "), expected);
        }
    }

    /// A service without a policy behaves as the store's defaults require.
    #[test]
    fn the_layer_s_rules_have_the_same_defaults() {
        use holdfast_client::http::{self, Rules};
        let severities = [http::Severity::Critical, http::Severity::High, http::Severity::Medium, http::Severity::Low];
        for (severity, of_rules) in Severity::ALL.into_iter().zip(severities) {
            let (contract, rules) = (Document::defaults(severity).into_complete().contract, Rules::of(of_rules));
            let expected = (contract.stage, contract.fail, contract.on_lapse);
            assert_eq!((rules.stage(), rules.fail(), rules.on_lapse()), expected, "{severity}");
            assert_eq!(rules.window().as_millis(), u128::from(contract.retention_ms));
            assert_eq!(rules.max_response_bytes() as u64, contract.max_body_bytes);
            assert_eq!(rules.holds_by_default(), contract.holds_by_default, "{severity}");
            assert!(contract.stores_header("x-any") && rules.stores_header(&::http::HeaderName::from_static("x-any")));
        }
    }

    #[test]
    fn every_field_is_taken_from_the_policy_first() -> Result<(), serde_json::Error> {
        let all: Document = serde_json::from_value(serde_json::json!({
            "endpoints": ["a"], "tenants": ["t"], "severity": "low", "stage": "strict", "consistency": "global",
            "fail": "closed", "on_lapse": "hold", "check": "http://a/", "lease": "1s", "retention": "2d", "retry_window": "1d", "owner": "o",
            "justification": "j", "fingerprint": { "headers": ["h"], "keep": ["/a"], "leave_out": ["/b"], "keep_query": ["a"],
                "leave_out_query": ["b"] },
            "client_header": "x-app", "caller_ignores": ["x-shelf"], "callers": "services", "exempt": { "key": { "reason": "r", "until": "2027-03-31" } },
            "response": { "statuses": ["200"], "skip_statuses": ["201"], "headers": ["x"], "max_body_bytes": 1,
                "outcome_only": true, "leave_out": ["/a"], "leave_out_headers": ["y"] },
            "limits": { "keys_per_second": 1, "keys_per_second_per_client": 1, "keys_per_second_per_scope": 1,
                "max_keys": 1, "max_bytes": 1024 },
        }))?;
        assert!(all.values().iter().all(|(_, value)| !value.is_null()), "the document above sets every field");
        assert_eq!(all.clone().with_defaults_from(Document::defaults(Severity::Low)), all);
        let nothing: Document = serde_json::from_str(r#"{"endpoints":["a"],"severity":"low"}"#)?;
        assert_eq!(nothing.with_defaults_from(all.clone()).values(), all.values());
        Ok(())
    }
}
