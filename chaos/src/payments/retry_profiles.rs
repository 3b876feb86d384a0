//! The kinds of callers that services have in practice, and how each of them retries.

use std::ops::Range;

/// The keys that a caller makes.
#[derive(Clone, Copy, Debug)]
pub enum KeyStyle {
    /// Random UUIDs.
    Uuid,
    /// Opaque keys with the number of the order.
    Numbered,
    /// Tagged keys of the newest epoch that its client knows.
    Tagged,
    /// Tagged keys without an epoch, by a clock that is wrong by up to a day.
    TaggedByWrongClock,
}

/// A kind of caller.
#[derive(Clone, Debug)]
pub struct RetryProfile {
    pub name: &'static str,
    /// How long it waits for a response.
    pub timeout_ms: u64,
    /// Requests that it sends without waiting for a response, and the time between them.
    pub copies: u32,
    pub copy_interval_ms: u64,
    /// Each of these requests goes to another region.
    pub hedges: bool,
    /// The pause before a retry.
    pub pause_ms: Range<u64>,
    pub keys: KeyStyle,
    /// It replaces a key that is in doubt by one of a newer epoch, if no region can have granted the first.
    pub renews: bool,
    /// It tries its key for another request and as another tenant, and creates far too many keys.
    pub abuses: bool,
}

const DEFAULT_PROFILE: RetryProfile = RetryProfile {
    name: "backend",
    timeout_ms: 1_500,
    copies: 1,
    copy_interval_ms: 0,
    hedges: false,
    pause_ms: 100..600,
    keys: KeyStyle::Uuid,
    renews: false,
    abuses: false,
};

/// All kinds, equally frequent.
pub const RETRY_PROFILES: [RetryProfile; 8] = [
    // It loses its network for a while, so it retries much later, and its clock is up to a day wrong.
    RetryProfile {
        name: "mobile app",
        timeout_ms: 800,
        pause_ms: 4_000..40_000,
        keys: KeyStyle::TaggedByWrongClock,
        ..DEFAULT_PROFILE
    },
    RetryProfile {
        name: "web page, clicked twice",
        copies: 2,
        copy_interval_ms: 120,
        pause_ms: 500..3_000,
        ..DEFAULT_PROFILE
    },
    RetryProfile { name: "backend that hedges", copies: 2, copy_interval_ms: 250, hedges: true, ..DEFAULT_PROFILE },
    RetryProfile {
        name: "proxy that tries the next host",
        copies: 3,
        copy_interval_ms: 500,
        hedges: true,
        ..DEFAULT_PROFILE
    },
    RetryProfile { name: "HTTP library that resends by itself", copies: 2, copy_interval_ms: 0, ..DEFAULT_PROFILE },
    RetryProfile { name: "client with the newest keys", keys: KeyStyle::Tagged, renews: true, ..DEFAULT_PROFILE },
    RetryProfile { name: "old client", keys: KeyStyle::Numbered, ..DEFAULT_PROFILE },
    RetryProfile { name: "abuser", abuses: true, ..DEFAULT_PROFILE },
];
