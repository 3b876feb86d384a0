//! The arithmetic of one rate: a token bucket (the generic cell rate algorithm), as functions of its state, a quota and
//! the time.

use std::time::Duration;

use crate::base::clock::Monotonic;
use crate::base::limits;
use crate::region::admission::rate_limit::PartitionShare;

/// A rate as one node applies it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quota {
    /// The time in which the bucket gains a key.
    period: Duration,
    /// The time in which an empty bucket is full: one period for each key of the burst.
    refill: Duration,
}

/// The state of one rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Bucket {
    /// When the whole burst is available again. Each key delays that by one period.
    full_at: Monotonic,
}

/// The refusal of a bucket that has no key left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BucketEmpty {
    pub(super) retry_after: Duration,
    pub(super) reset: Duration,
}

impl Default for Bucket {
    /// A full bucket: never used, or not for a long time.
    fn default() -> Self {
        Self { full_at: Monotonic::at(Duration::ZERO) }
    }
}

impl Bucket {
    /// Whether the bucket equals one that was never used.
    pub(super) fn is_full(self, now: Monotonic) -> bool {
        self.full_at <= now
    }

    /// Checks whether a key is left.
    pub(super) fn check(&mut self, quota: Quota, now: Monotonic) -> Result<(), BucketEmpty> {
        // The quota may have changed: the bucket lacks at most one burst of the current one.
        self.full_at = self.full_at.min(now.plus(quota.refill));
        let reset = self.full_at.since(now);
        let retry_after = reset.saturating_add(quota.period).saturating_sub(quota.refill);
        if retry_after.is_zero() { Ok(()) } else { Err(BucketEmpty { retry_after, reset }) }
    }

    /// Takes a key, after [`Self::check`].
    pub(super) fn take(&mut self, quota: Quota, now: Monotonic) {
        self.full_at = self.full_at.max(now).plus(quota.period);
    }
}

impl PartitionShare {
    /// How many keys of a rate are admitted at once: a second's keys of this share, and two standard deviations more,
    /// since the hash spreads keys evenly only on average.
    #[must_use]
    pub(super) fn burst(self, keys_per_second: u64) -> u64 {
        let (led, of) = self.parts();
        // In keys × `of`. A second's keys are drawn one by one: the variance of the binomial distribution, times `of`
        // squared, is rate × led × (of - led).
        let mean = clamp_rate(keys_per_second).saturating_mul(led);
        let variance = mean.saturating_mul(of.saturating_sub(led));
        mean.saturating_add(variance.saturating_mul(4).isqrt()).div_ceil(of)
    }

    /// This node's part of a rate.
    pub(super) fn quota(self, keys_per_second: u64) -> Quota {
        const SECOND: u64 = 1_000_000_000;
        let (led, of) = self.parts();
        let period = of.saturating_mul(SECOND).div_ceil(clamp_rate(keys_per_second).saturating_mul(led));
        let refill = period.saturating_mul(self.burst(keys_per_second));
        Quota { period: Duration::from_nanos(period), refill: Duration::from_nanos(refill) }
    }

    fn parts(self) -> (u64, u64) {
        let of = u64::from(self.of.get().get());
        (u64::from(self.led).clamp(1, of), of)
    }
}

fn clamp_rate(keys_per_second: u64) -> u64 {
    keys_per_second.clamp(*limits::KEYS_PER_SECOND.start(), *limits::KEYS_PER_SECOND.end())
}
