//! Counts and logs failures that are returned to clients. Only the code is logged, and nothing that the client sent.

use super::{ApiError, Code};
use crate::base::telemetry::metrics::{Counter, Page, catalog};
use crate::region::failure::{CallError, Failure};

/// Number of returned failures of each code, in the order of [`Code::ALL`].
static FAILURES: [Counter; Code::ALL.len()] = [const { Counter::new() }; Code::ALL.len()];

impl ApiError {
    /// Counts and logs the failure. Called once, when it is returned to a client. The message is not logged: it repeats
    /// input of the client, which may contain secrets.
    pub(in crate::serving::api) fn report(&self) {
        let code = self.code();
        if let Some((_, counter)) = Code::ALL.iter().zip(&FAILURES).find(|(known, _)| **known == code) {
            counter.increment();
        }
        let (field, definite) = (self.field(), code.facts().definite);
        tracing::debug!(code = code.facts().code, definite, field, reason = self.reason(), "call refused");
    }

    /// The reason, if the message consists of the store's own words only.
    fn reason(&self) -> Option<String> {
        match self {
            Self::Failure(CallError { failure: Failure::Unavailable { cause, .. }, .. }) => Some(cause.to_string()),
            Self::Access(refusal) => Some(refusal.to_string()),
            Self::BackupRefused(reason) => Some((*reason).to_owned()),
            Self::Failure(_)
            | Self::Input { .. }
            | Self::Body(_)
            | Self::BodyTooLarge { .. }
            | Self::BodyTimeout
            | Self::TooManyMessages
            | Self::ContentType { .. }
            | Self::Encoding { .. }
            | Self::PathUnknown { .. }
            | Self::MethodNotAllowed { .. }
            | Self::KeyUnknown
            | Self::PositionGone
            | Self::ResponseIncomplete
            | Self::ChangeRefused(_) => None,
        }
    }
}

/// Writes the number of failures.
pub(in crate::serving::api) fn write_metrics(page: &mut Page) {
    let mut samples = page.metric(&catalog::FAILURES);
    for (code, counter) in Code::ALL.iter().zip(&FAILURES) {
        let facts = code.facts();
        let definite = if facts.definite { "yes" } else { "no" };
        samples.value(&[&facts.code, &definite], counter.get());
    }
}
