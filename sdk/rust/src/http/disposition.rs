//! What an application can say about the key of a request, in the extensions of its response.

use core::time::Duration;

/// What happens to the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Disposition {
    /// The response is stored, and every retry gets it.
    Stored,
    /// The key is released, and a retry executes the request.
    Released,
    /// The lease expires, and the store's policy for lapsed keys applies.
    Lapses,
}

/// Response extension, set by the application: an earlier try of the same request may have been executed, whatever this
/// response states. The key is then never released; its lease expires instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TriedBefore;

/// Response extension, set by the application together with [`Disposition::Lapses`] or [`TriedBefore`]: the requested
/// work may continue for this time. The lease is extended to cover it, so that no retry runs concurrently. The same
/// applies if a response breaks off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grace(pub Duration);

/// Response extension, set by a proxy together with [`Disposition::Lapses`]: why it has no response of its upstream. The store
/// shows that as the cause of a held key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// The upstream did not answer in time.
    Timeout,
    /// The connection broke, so no response will follow.
    Disconnect,
}

impl Interruption {
    /// The cause, as the store shows it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Timeout => "timeout",
            Self::Disconnect => "disconnect",
        }
    }
}
