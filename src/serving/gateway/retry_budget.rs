//! Retry policy for upstreams: which failures are retried, after which pause, and how often. Time and randomness are
//! arguments.
//!
//! A request is sent again only if nothing of it was written, if the upstream reports that it did not process it, or if
//! the route declares its upstream idempotent. A token bucket limits the retries of a route: each first try adds a
//! fraction of a token, so a failing upstream gets a few per cent more requests, not a multiple.

use std::time::Duration;

use super::settings::RetrySettings;
use crate::base::clock::Monotonic;

/// The retry budget of a route.
#[derive(Debug)]
pub(super) struct RetryBudget {
    tokens: f64,
    filled_at: Monotonic,
}

/// How a try failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TryFailure {
    /// Nothing was written, or the upstream reported that it did not process the request.
    Unsent,
    /// The connection broke after a part of the request may have been written.
    Broken,
    /// The response did not begin in time.
    TimedOut,
    /// The upstream answered 502, 503 or 504, optionally with a `Retry-After`.
    ErrorStatus(Option<Duration>),
}

impl TryFailure {
    /// Returns the label in metrics.
    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Unsent => "unsent",
            Self::Broken => "broken",
            Self::TimedOut => "timed-out",
            Self::ErrorStatus(_) => "answered",
        }
    }
}

/// A request whose last try failed.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailedTry {
    /// How the last try failed.
    pub(super) failure: TryFailure,
    /// Number of tries so far.
    pub(super) tries: u32,
    /// Whether the upstream executes the request only once, however often it is sent, and the body is in memory.
    pub(super) is_idempotent: bool,
    /// Whether the body can be sent again from its beginning.
    pub(super) is_resendable: bool,
    /// A random number from 0 to 1.
    pub(super) random: f64,
}

/// What to do after a failed try.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetryDecision {
    /// Send the request again after this pause.
    Retry(Duration),
    /// Do not retry.
    Stop,
    /// A retry would be allowed, but the budget is exhausted.
    Exhausted,
}

/// Capacity of the bucket, as seconds of `per_second` and as first tries of `ratio`.
const BURST_SECONDS: f64 = 10.0;
const BURST_TRIES: f64 = 100.0;

/// Returns the capacity of the bucket: at least one token, unless both rates are zero.
fn burst(rules: &RetrySettings) -> f64 {
    let burst = rules.budget_per_second * BURST_SECONDS + rules.budget_ratio * BURST_TRIES;
    if burst > 0.0 { burst.max(1.0) } else { 0.0 }
}

/// Returns the pause before a retry, numbered from 1: exponential backoff with full jitter.
fn pause(rules: &RetrySettings, retry: u32, random: f64) -> Duration {
    let doubled = rules.base.duration().saturating_mul(2_u32.saturating_pow(retry.saturating_sub(1).min(16)));
    doubled.min(rules.cap.duration()).mul_f64(random.clamp(0.0, 1.0))
}

impl RetryBudget {
    /// Creates a full budget.
    pub(super) fn new(rules: &RetrySettings, now: Monotonic) -> Self {
        Self { tokens: burst(rules), filled_at: now }
    }

    /// Adds the tokens of a first try.
    pub(super) fn add_first_try(&mut self, rules: &RetrySettings) {
        self.tokens = (self.tokens + rules.budget_ratio).min(burst(rules));
    }

    fn try_take(&mut self, rules: &RetrySettings, now: Monotonic) -> bool {
        let gained = now.since(self.filled_at).as_secs_f64() * rules.budget_per_second;
        self.filled_at = now;
        self.tokens = (self.tokens + gained).min(burst(rules));
        let is_available = self.tokens >= 1.0;
        if is_available {
            self.tokens -= 1.0;
        }
        is_available
    }
}

/// Decides what to do after a failed try. Takes a token if the request is sent again.
pub(super) fn decide_retry(
    rules: &RetrySettings,
    budget: &mut RetryBudget,
    tried: &FailedTry,
    now: Monotonic,
) -> RetryDecision {
    let retry_after = match tried.failure {
        TryFailure::Unsent if tried.is_resendable => None,
        TryFailure::Broken if tried.is_idempotent => None,
        TryFailure::ErrorStatus(retry_after) if tried.is_idempotent => retry_after,
        // A slow upstream is not sent the same request again, which would add to its load.
        TryFailure::TimedOut | TryFailure::Unsent | TryFailure::Broken | TryFailure::ErrorStatus(_) => {
            return RetryDecision::Stop;
        }
    };
    if tried.tries >= rules.attempts || retry_after.is_some_and(|wait| wait > rules.max_retry_after.duration()) {
        return RetryDecision::Stop;
    }
    if !budget.try_take(rules, now) {
        return RetryDecision::Exhausted;
    }
    RetryDecision::Retry(pause(rules, tried.tries, tried.random).max(retry_after.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::time::Span;

    const RULES: RetrySettings = RetrySettings {
        attempts: 3,
        base: Span::from_ms(100),
        cap: Span::from_ms(300),
        budget_ratio: 0.1,
        budget_per_second: 0.0,
        max_retry_after: Span::from_ms(2_000),
    };
    const NOW: Monotonic = Monotonic::at(Duration::from_secs(100));

    fn tried(failure: TryFailure, is_idempotent: bool) -> FailedTry {
        FailedTry { failure, tries: 1, is_idempotent, is_resendable: true, random: 1.0 }
    }

    fn after(rules: &RetrySettings, tried: FailedTry) -> RetryDecision {
        decide_retry(rules, &mut RetryBudget::new(rules, NOW), &tried, NOW)
    }

    #[test]
    fn a_request_that_may_have_been_executed_is_retried_only_if_upstream_and_body_permit_it() {
        let again = RetryDecision::Retry(Duration::from_millis(100));
        for failed in [TryFailure::Unsent, TryFailure::Broken, TryFailure::TimedOut, TryFailure::ErrorStatus(None)] {
            for idempotent in [false, true] {
                let expected = match failed {
                    TryFailure::Unsent => again,
                    TryFailure::Broken | TryFailure::ErrorStatus(_) if idempotent => again,
                    TryFailure::Broken | TryFailure::ErrorStatus(_) | TryFailure::TimedOut => RetryDecision::Stop,
                };
                assert_eq!(after(&RULES, tried(failed, idempotent)), expected, "{failed:?} {idempotent}");
            }
        }
    }

    #[test]
    fn a_partly_discarded_request_is_not_sent_again() {
        assert_eq!(
            after(&RULES, FailedTry { is_resendable: false, ..tried(TryFailure::Unsent, true) }),
            RetryDecision::Stop
        );
    }

    #[test]
    fn pauses_double_up_to_their_cap_and_are_at_random() {
        let pause = |tries, random| {
            after(
                &RetrySettings { attempts: 99, ..RULES },
                FailedTry { tries, random, ..tried(TryFailure::Unsent, false) },
            )
        };
        let ms = |ms| RetryDecision::Retry(Duration::from_millis(ms));
        assert_eq!([pause(1, 1.0), pause(2, 1.0), pause(3, 1.0), pause(80, 1.0)], [ms(100), ms(200), ms(300), ms(300)]);
        assert_eq!([pause(2, 0.0), pause(2, 0.5), pause(2, 7.0)], [ms(0), ms(100), ms(200)]);
    }

    #[test]
    fn retry_after_is_followed_up_to_a_limit() {
        let waits = |seconds| after(&RULES, tried(TryFailure::ErrorStatus(Some(Duration::from_secs(seconds))), true));
        assert_eq!(waits(2), RetryDecision::Retry(Duration::from_secs(2)));
        assert_eq!(waits(3), RetryDecision::Stop);
    }

    #[test]
    fn attempts_are_counted() {
        let of = |tries| after(&RULES, FailedTry { tries, ..tried(TryFailure::Unsent, false) });
        assert!(matches!(of(2), RetryDecision::Retry(_)));
        assert_eq!(of(3), RetryDecision::Stop);
    }

    #[test]
    fn retries_are_a_share_of_first_tries_and_a_few_a_second() {
        let unsent = tried(TryFailure::Unsent, false);
        let mut budget = RetryBudget::new(&RULES, NOW);
        let granted = |budget: &mut RetryBudget, rules: &RetrySettings, now| {
            (0..1_000).filter(|_| matches!(decide_retry(rules, budget, &unsent, now), RetryDecision::Retry(_))).count()
        };
        assert_eq!(granted(&mut budget, &RULES, NOW), 10, "a full bucket");
        assert_eq!(decide_retry(&RULES, &mut budget, &unsent, NOW), RetryDecision::Exhausted);
        (0..51).for_each(|_| budget.add_first_try(&RULES));
        assert_eq!(granted(&mut budget, &RULES, NOW), 5, "a tenth of the first tries");
        let least = RetrySettings { budget_ratio: 0.0, budget_per_second: 2.0, ..RULES };
        let mut budget = RetryBudget::new(&least, NOW);
        assert_eq!(granted(&mut budget, &least, NOW), 20);
        assert_eq!(granted(&mut budget, &least, NOW.plus(Duration::from_secs(3))), 6);
        let none = RetrySettings { budget_ratio: 0.0, ..RULES };
        assert_eq!(after(&none, unsent), RetryDecision::Exhausted);
    }
}
