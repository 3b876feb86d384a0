//! Conventions of idempotency headers and statuses. A profile sets them together; everything else is the same in all
//! profiles.

use http::{HeaderName, StatusCode};

/// The conventions that the clients of an endpoint follow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(
    feature = "settings",
    derive(serde::Deserialize, serde::Serialize, schemars::JsonSchema),
    serde(rename_all = "lowercase")
)]
pub enum Profile {
    /// Holdfast's own: `Idempotency-Key`, and 409 for a key that was used for another request.
    #[default]
    Default,
    /// draft-ietf-httpapi-idempotency-key-header: like the default, but 422 for a key that was used for another
    /// request.
    Ietf,
    /// Stripe's: 400 for a key that was used for another request. The application's own 5xx responses are stored and
    /// replayed, because execution had begun, and so is 402, which is a declined card.
    Stripe,
    /// OASIS Repeatable Requests 1.0: `Repeatability-Request-ID` and `Repeatability-First-Sent`.
    Oasis,
}

/// The response to a retry whose key is still being executed after the wait.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(
    feature = "settings",
    derive(serde::Deserialize, serde::Serialize, schemars::JsonSchema),
    serde(rename_all = "lowercase")
)]
pub enum InFlight {
    /// 409 Conflict.
    #[default]
    Conflict,
    /// 423 Locked, for clients that never retry a 409.
    Locked,
}

impl InFlight {
    /// Returns the HTTP status.
    #[must_use]
    pub const fn status(self) -> StatusCode {
        match self {
            Self::Conflict => StatusCode::CONFLICT,
            Self::Locked => StatusCode::LOCKED,
        }
    }
}

/// When the client first sent the request (OASIS).
pub(super) const FIRST_SENT: HeaderName = HeaderName::from_static("repeatability-first-sent");
/// Whether the request was accepted as repeatable (OASIS).
pub(super) const RESULT: HeaderName = HeaderName::from_static("repeatability-result");

impl Profile {
    /// All profiles.
    pub const ALL: [Self; 4] = [Self::Default, Self::Ietf, Self::Stripe, Self::Oasis];

    /// Returns the name of the profile.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::Ietf => "ietf",
            Self::Stripe => "stripe",
            Self::Oasis => "oasis",
        }
    }

    /// Returns the name of the key's header, in requests and responses.
    #[must_use]
    pub const fn key_header(self) -> HeaderName {
        match self {
            Self::Default | Self::Ietf | Self::Stripe => HeaderName::from_static("idempotency-key"),
            Self::Oasis => HeaderName::from_static("repeatability-request-id"),
        }
    }

    /// Returns the status for a key that was used for another request.
    #[must_use]
    pub const fn mismatch(self) -> StatusCode {
        match self {
            Self::Default => StatusCode::CONFLICT,
            Self::Ietf => StatusCode::UNPROCESSABLE_ENTITY,
            Self::Stripe | Self::Oasis => StatusCode::BAD_REQUEST,
        }
    }

    /// Returns the status for a key that is older than the retention.
    #[must_use]
    pub const fn expired(self) -> StatusCode {
        match self {
            Self::Default | Self::Ietf | Self::Stripe => StatusCode::BAD_REQUEST,
            Self::Oasis => StatusCode::PRECONDITION_FAILED,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares the table of profiles in docs/reference/middleware.md.
    #[test]
    fn the_guide_has_the_table_of_profiles() {
        let row = |profile: Profile| {
            format!(
                "| `{}` | `{}` | {} | {} |\n",
                profile.as_str(),
                profile.key_header(),
                profile.mismatch().as_u16(),
                profile.expired().as_u16(),
            )
        };
        let table: String = Profile::ALL.map(row).concat();
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/middleware.md");
        let guide = std::fs::read_to_string(page).unwrap();
        assert!(guide.contains(&table), "docs/reference/middleware.md must have:\n{table}");
    }
}
