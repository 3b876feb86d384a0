//! Extends the lease of a grant while work is done under it.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};

use super::clock::Moment;
use super::{Grant, UpdateOutcome};

/// Minimum pause between two tries to extend a lease.
const MIN_PAUSE: Duration = Duration::from_millis(5);
/// Maximum lease of the store.
const MAX_LEASE: Duration = Duration::from_secs(3_600);
/// The shortest lease of the store.
const SHORTEST_LEASE: Duration = Duration::from_millis(50);

/// Runs `work` and extends the lease until it is done, but no longer than `until`. Work that exceeds this limit loses
/// its key, like that of a failed process.
pub(crate) async fn with_keepalive<T>(grant: &Grant, until: Moment, work: impl Future<Output = T>) -> T {
    match select(pin!(work), pin!(keep_alive(grant, until))).await {
        Either::Left((done, _)) => done,
        Either::Right((never, _)) => match never {},
    }
}

/// Extends a lease to this duration from now with a single call, so that it holds even if the process ends afterwards.
/// Retries until the lease has expired or the grant is stale.
#[cfg(feature = "tower")]
pub(crate) async fn extend_to(grant: &Grant, lease: Duration) {
    while !grant.remaining().is_zero() && grant.remaining() < lease {
        match grant.extend(lease.min(MAX_LEASE)).await {
            Ok(UpdateOutcome::Done | UpdateOutcome::Stale(_)) => return,
            Err(_) => tokio::time::sleep(pause(grant, grant.remaining())).await,
        }
    }
}

/// The only warning that has a key: an operator has to find its request.
pub(super) fn warn_of_held_key(grant: &Grant, cause: &str) {
    let (tenant, key) = (grant.tenant(), grant.key());
    tracing::warn!(tenant, key, cause, "a request has no outcome, so its key will be held unless a response follows");
}

/// Tells the log and the store that the work has exceeded its limit. The lease stays as it is.
async fn report_timeout(grant: &Grant) {
    if grant.holds {
        warn_of_held_key(grant, "timeout");
    }
    if !grant.remaining().is_zero() {
        let _lapses = grant.extend_with_cause(grant.remaining().clamp(SHORTEST_LEASE, MAX_LEASE), "timeout").await;
    }
}

async fn keep_alive(grant: &Grant, until: Moment) -> ! {
    let lease = grant.lease();
    loop {
        // Extends the lease when a third of it has passed, which leaves time for two more tries and a slow response.
        tokio::time::sleep(grant.remaining().saturating_sub(lease.mul_f64(2.0 / 3.0))).await;
        if Moment::now() >= until {
            Box::pin(report_timeout(grant)).await;
            std::future::pending::<!>().await;
        }
        match grant.extend(lease).await {
            Ok(UpdateOutcome::Done) => {}
            // The grant is stale: the key may have been granted again. The running work cannot be aborted safely, so it
            // continues, and its outcome is still reported to the store.
            Ok(UpdateOutcome::Stale(_)) => std::future::pending::<!>().await,
            Err(_) => {
                let left = grant.remaining();
                let left = if left.is_zero() { lease } else { left };
                tokio::time::sleep(pause(grant, left)).await;
            }
        }
    }
}

/// Returns the pause before the next try to extend a lease with this remaining time. Fewer tries fit while the client's
/// retry budget is exhausted.
fn pause(grant: &Grant, left: Duration) -> Duration {
    let tries = if grant.try_resend() { 10 } else { 3 };
    (left / tries).max(MIN_PAUSE)
}
