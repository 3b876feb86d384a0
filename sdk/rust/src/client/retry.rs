//! Backoff and retry budget. Pure functions of the time and random number that are passed in.

use std::time::Duration;

use super::clock::Moment;

/// Pauses between resends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Backoff {
    /// The longest pause before the first resend.
    pub(crate) base: Duration,
    /// The longest pause before any resend.
    pub(crate) cap: Duration,
}

impl Backoff {
    pub(crate) const DEFAULT: Self = Self { base: Duration::from_millis(100), cap: Duration::from_secs(5) };

    /// The pause before the `nth` resend, counted from 0: full jitter, a random part of the base, which doubles each
    /// time up to the cap. Clients that failed together do not return together. `random` is in `0.0..1.0`.
    pub(crate) fn pause(&self, nth: u32, random: f64) -> Duration {
        let factor = 2_u32.saturating_pow(nth);
        self.base.saturating_mul(factor).min(self.cap).mul_f64(random.clamp(0.0, 1.0))
    }
}

/// Limits of the retry budget, so that clients do not multiply the load of a cluster in trouble.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetryBudgetRules {
    /// Resends earned by each first send.
    pub(crate) share: f64,
    /// Resends earned each second.
    pub(crate) per_second: f64,
}

impl RetryBudgetRules {
    pub(crate) const DEFAULT: Self = Self { share: 0.2, per_second: 10.0 };
}

/// The retry budget: a token bucket.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetryBudget {
    rules: RetryBudgetRules,
    tokens: f64,
    filled: Moment,
}

/// Capacity of the bucket, in seconds of `per_second`.
const CAPACITY_SECONDS: f64 = 10.0;
/// Minimum capacity of the bucket; 0 if both rules are 0.
const MIN_CAPACITY: f64 = 10.0;

impl RetryBudget {
    /// Creates a full bucket.
    pub(crate) fn new(rules: RetryBudgetRules, now: Moment) -> Self {
        let mut budget = Self { rules, tokens: 0.0, filled: now };
        budget.tokens = budget.capacity();
        budget
    }

    /// Whether the application has turned all resends off.
    pub(crate) fn is_off(&self) -> bool {
        self.rules.share <= 0.0 && self.rules.per_second <= 0.0
    }

    fn capacity(&self) -> f64 {
        if self.is_off() {
            return 0.0;
        }
        (self.rules.per_second * CAPACITY_SECONDS).max(MIN_CAPACITY)
    }

    /// Counts a first send.
    pub(crate) fn record_send(&mut self) {
        self.tokens = (self.tokens + self.rules.share).min(self.capacity());
    }

    fn tokens_at(&self, now: Moment) -> f64 {
        let earned = now.since(self.filled).as_secs_f64() * self.rules.per_second;
        (self.tokens + earned).min(self.capacity())
    }

    /// Whether so many calls could each be resent now.
    pub(crate) fn holds(&self, resends: u32, now: Moment) -> bool {
        self.tokens_at(now) >= f64::from(resends)
    }

    /// Takes one resend; `false` if none is left.
    pub(crate) fn try_resend(&mut self, now: Moment) -> bool {
        (self.tokens, self.filled) = (self.tokens_at(now), now);
        // Tolerates rounding: five times 0.2 allow one resend.
        let allowed = self.tokens > 0.999_999;
        if allowed {
            self.tokens = (self.tokens - 1.0).max(0.0);
        }
        allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Moment {
        Moment::at(Duration::from_millis(ms))
    }

    #[test]
    fn pauses_double_up_to_the_cap_and_are_jittered_from_nothing() {
        let backoff = Backoff { base: Duration::from_millis(100), cap: Duration::from_secs(5) };
        let longest = [100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000];
        for (nth, expected) in (0..).zip(longest) {
            assert_eq!(backoff.pause(nth, 1.0), Duration::from_millis(expected), "{nth}");
            assert_eq!(backoff.pause(nth, 0.5), Duration::from_millis(expected / 2), "{nth}");
            assert_eq!(backoff.pause(nth, 0.0), Duration::ZERO);
        }
        assert_eq!(backoff.pause(u32::MAX, 1.0), Duration::from_secs(5));
    }

    #[test]
    fn resends_are_a_share_of_what_is_sent_and_some_a_second() {
        let mut budget = RetryBudget::new(RetryBudgetRules { share: 0.2, per_second: 10.0 }, at(0));
        let spend = |budget: &mut RetryBudget, now| (0..1_000).take_while(|_| budget.try_resend(now)).count();
        assert_eq!(spend(&mut budget, at(0)), 100, "the capacity is ten seconds of resends");
        (0..50).for_each(|_| budget.record_send());
        assert_eq!(spend(&mut budget, at(0)), 10, "a fifth of fifty");
        assert_eq!(spend(&mut budget, at(500)), 5);
        assert_eq!(spend(&mut budget, at(550)), 0, "half a token is none");
        assert_eq!(spend(&mut budget, at(600)), 1);
        assert_eq!(spend(&mut budget, at(3_600_600)), 100, "never more than the capacity");
    }

    #[test]
    fn an_empty_budget_allows_no_resend() {
        let mut budget = RetryBudget::new(RetryBudgetRules { share: 0.0, per_second: 0.0 }, at(0));
        budget.record_send();
        assert!(!budget.try_resend(at(1_000_000)));
    }
}
