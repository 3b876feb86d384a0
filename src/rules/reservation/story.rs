//! What a person needs to settle a key: which request it was, when it began, and why it has no outcome.
//!
//! Only the [note](super::check) in a story decides a grant. A story exists from version 17 of the cluster on, and ends when the key completes, unless an
//! operator may still [correct](super::correct) that answer.

use crate::base::ids::Digest;
use crate::base::time::LogTime;
use crate::rules::reservation::check::Note;
use crate::rules::reservation::pause::Worker;

/// The cause of an attempt whose service has reported none: it has crashed, hangs, or cannot reach the store.
pub(crate) const SILENCE: &str = "silence";
/// The cause of an attempt whose connection has broken. Its work may go on, but its response is lost.
const DISCONNECT: &str = "disconnect";
/// The cause of an attempt whose caller has broken off the body of its request.
const UPLOAD: &str = "upload";

/// The story of a key's last request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Story {
    /// Log time of the request's last grant, by which an erasure covers it.
    pub began_at: LogTime,
    /// The real time of that grant. From version 18 of the cluster.
    pub dated_at: Option<LogTime>,
    /// Why the attempt ended without an outcome: a word such as `exception`, and an optional detail after a blank.
    /// Empty if the service has reported none.
    pub cause: Box<str>,
    /// Which request it was.
    pub request: RequestDetails,
    /// The answer, once the key has one.
    pub ending: Ending,
    /// Who executes the request, if it is a job or a signed webhook. From version 18 of the cluster.
    pub worker: Option<Worker>,
    /// What a check needs to know, or has answered. From version 18 of the cluster.
    pub note: Option<Note>,
}

/// The path and the correlation id of a request. They may be personal data, so they are protected like a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestDetails {
    /// Both texts with a line feed between them, or the protected form of that. Empty if neither is known.
    pub data: Box<[u8]>,
    /// Whether `data` is encrypted or erased.
    pub is_protected: bool,
}

/// The answer that a story belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ending {
    /// The key has no answer.
    #[default]
    Open,
    /// The service has stored a failure with this digest, and its work may have happened.
    Failure(Digest),
    /// An operator has recorded the response with this digest.
    Verdict(Digest),
}

impl RequestDetails {
    /// `path` has no line feed.
    #[must_use]
    pub fn new(path: &str, correlation_id: &str) -> Self {
        let is_empty = path.is_empty() && correlation_id.is_empty();
        let data = if is_empty { Vec::new() } else { [path, "\n", correlation_id].concat().into_bytes() };
        Self { data: data.into(), is_protected: false }
    }

    /// The path and the correlation id. Both are empty in the protected form.
    pub(crate) fn texts(&self) -> (&str, &str) {
        let plain = str::from_utf8(&self.data).ok().filter(|_| !self.is_protected);
        plain.and_then(|plain| plain.split_once('\n')).unwrap_or_default()
    }
}

impl Story {
    /// When the request began, for people.
    pub(crate) fn date(&self) -> LogTime {
        self.dated_at.unwrap_or(self.began_at)
    }

    /// Whether the story still describes a key with this answer. `is_open`: a request of the key may have run, at least
    /// in part, or is running.
    pub(crate) fn fits(&self, answer: Option<Digest>, is_open: bool) -> bool {
        match self.ending {
            Ending::Open => answer.is_none() && is_open,
            Ending::Failure(envelope) | Ending::Verdict(envelope) => answer == Some(envelope),
        }
    }

    /// Whether the key's answer is a failure that its service has stored.
    pub(crate) const fn is_failure(&self) -> bool {
        matches!(self.ending, Ending::Failure(_))
    }

    /// Whether the attempt has lost its connection, so that no response will follow.
    pub(crate) fn is_disconnected(&self) -> bool {
        is_of_kind(&self.cause, DISCONNECT) || self.is_broken_upload()
    }

    /// Whether the caller has broken off its request. Only a dated story counts, because nodes before version 18 of the
    /// cluster treat this cause like any other.
    pub(crate) fn is_broken_upload(&self) -> bool {
        self.dated_at.is_some() && &*self.cause == UPLOAD
    }
}

/// Whether a cause is `wanted`, or has that as its first word.
fn is_of_kind(cause: &str, wanted: &str) -> bool {
    cause.eq_ignore_ascii_case(wanted)
        || cause.split_once(' ').is_some_and(|(kind, _)| kind.eq_ignore_ascii_case(wanted))
}
