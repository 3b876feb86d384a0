//! The enumerated values of a policy that clients do not know: severity, consistency and callers.

use std::fmt;
use std::str::FromStr;

use crate::rules::policy::document::Document;
use crate::rules::reservation::record::GrantTerms;

/// How bad a double execution is. Selects the defaults of a policy. Worst first.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// For payments: every failure holds its key until the outcome is known, and no program can overrule that.
    Critical,
    /// The default for endpoints without a policy: work that may have happened does not run again, unless it is `repeatable`.
    High,
    /// A double execution is a nuisance.
    Medium,
    /// A double execution hardly matters.
    Low,
}

/// Which region grants a key, and what has to be committed before the response. Weakest first.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// The region that gets the request grants the key. Duplicates are possible; they are detected and resolved. With
    /// `on_lapse = "hold"`, the endpoint is served as `home`.
    Local,
    /// The acting region of the key's home grants it. The loss of a region causes no duplicates, because keys in doubt
    /// are refused.
    Home,
    /// As `home`, and the response waits until a majority of the regions has committed it, so that it survives the loss
    /// of a region. Costs a round trip between regions.
    Global,
}

/// Who calls an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Callers {
    /// Programs that begin an operation and create its key, such as apps and the systems of customers.
    Clients,
    /// Other services, as a step of an operation. They have to send child keys.
    Services,
}

impl Severity {
    /// All severities, worst first.
    pub const ALL: [Self; 4] = [Self::Critical, Self::High, Self::Medium, Self::Low];

    /// The name in policy files.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::High => "high",
            Self::Medium => "medium",
            Self::Low => "low",
        }
    }

    /// The default terms of a grant.
    #[must_use]
    pub fn terms(self) -> GrantTerms {
        Document::defaults(self).into_complete().contract.terms(0)
    }
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Severity {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::ALL
            .into_iter()
            .find(|severity| severity.as_str() == text)
            .ok_or_else(|| format!("{text:?} is not a severity: write critical, high, medium or low"))
    }
}
