//! The last checks before a grant is returned (R8), and how long it is valid for the client.

use std::time::Duration;

use bytes::Bytes;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::RecordKey;
use crate::region::calls::ReserveCall;
use crate::region::failure::{Cause, Failure};
use crate::region::keys::leader_call::LeaderCall;
use crate::region::keys::replays::GrantPolicy;
use crate::region::leader::grant_leases::GrantCheck;
use crate::rules::multi_region::attempt::{GrantName, GrantScope};
use crate::rules::multi_region::route::LocalReason;
use crate::rules::reservation::command::CommandKind;
use crate::rules::reservation::reply::Grant;

/// Validity of a grant, counted from when the call was received.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GrantValidity {
    /// Execution has to start within this time: the rest of the home lease or of the grant's own, whichever is less.
    pub(crate) start_within: Duration,
    /// Rest of the grant's own lease.
    pub(crate) finish_within: Duration,
}

/// The moments from which the times of a grant are counted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallTimes {
    /// When the call was received.
    pub(crate) received: Monotonic,
    /// A moment at which this node was the leader. The grant was made later, or was known then.
    pub(crate) led_at: Monotonic,
    /// Deadline of the response.
    pub(crate) until: Monotonic,
}

impl LeaderCall<'_> {
    /// Revalidates a grant after the commit, right before the response (R8): the node still serves in the term of the
    /// proposal, and the leases run. A grant that no client can have received is voided. `known` are the grants that
    /// the merged record had at the proposal. Returns how long the grant is valid.
    pub(crate) async fn revalidate(
        &self,
        key: &RecordKey,
        known: &[GrantName],
        grant: &Grant,
        CallTimes { received, led_at, until }: CallTimes,
    ) -> Result<GrantValidity, Failure> {
        self.partition.check_running().map_err(Failure::into_indefinite)?;
        self.wait_before_reply(grant, until).await?;
        let now = self.partition.group.leader();
        if !now.leads || now.term != self.leader.term || self.leader.is_over() {
            return Err(not_returned("the partition's leader changed before the grant could be returned"));
        }
        let checked_at = clock::monotonic();
        let lease_left = match self.partition.shared_view(&self.home) {
            None => Duration::MAX,
            Some(view) => {
                let left = if self.scope == GrantScope::Local { Duration::MAX } else { self.lease_left() };
                let is_valid =
                    !left.is_zero() && view.may_return_grant(key, (&self.home, self.scope), known, grant.token)?;
                // An unreturned grant is voided when its lease has expired.
                if !is_valid {
                    return Err(not_returned("another region may have granted the key since"));
                }
                left
            }
        };
        match self.leader.grant_leases.check_grant(key, grant.token, (received, led_at), clock::monotonic()) {
            GrantCheck::Valid(finish) => {
                let lease_left = lease_left.saturating_add(checked_at.since(received));
                Ok(GrantValidity { start_within: finish.min(lease_left), finish_within: finish })
            }
            GrantCheck::Gone => Err(not_returned("the grant is no longer the key's current one")),
            GrantCheck::Void => {
                if self.may_void(grant.token) {
                    Box::pin(self.void(key, grant)).await;
                }
                Err(not_returned("the grant's lease expired before the grant could be returned"))
            }
        }
    }

    /// Revalidates a `local` grant before it is returned (R17): since the proposal the endpoint may have changed, and
    /// another region may have granted the key. A flagged grant is returned all the same. An unflagged one is voided if
    /// no client can have received it.
    pub(crate) async fn revalidate_scope(
        &self,
        call: &ReserveCall,
        policy: &GrantPolicy,
        grant: &Grant,
    ) -> Result<(), Failure> {
        if self.scope != GrantScope::Local || grant.possible_duplicate {
            return Ok(());
        }
        // A home without a lease holder justifies flagged grants only.
        let reason = self.partition.local_reason(call, &self.home, policy).map_err(Failure::into_indefinite)?;
        if reason == Some(LocalReason::Endpoint) {
            return Ok(());
        }
        if !grant.repeated && self.leader.grant_leases.take_back(&call.key, grant.token) {
            Box::pin(self.void(&call.key, grant)).await;
        }
        Err(not_returned("the key's endpoint is no longer `local`"))
    }

    /// Voids a grant that was returned to no call. If the entry is not committed, the lease of the grant ends it.
    async fn void(&self, key: &RecordKey, grant: &Grant) {
        if let Err(failure) = self.propose(key, CommandKind::Void { token: grant.token }, Bytes::new()).await {
            tracing::debug!(%failure, "a grant was not voided: it ends with its lease");
        }
    }

    /// Waits for what a grant needs before it is returned: under `global` its replication, and the first home lease of
    /// an epoch that has just begun. A new grant waited for that lease before it was proposed, a repeated one did not.
    async fn wait_before_reply(&self, grant: &Grant, until: Monotonic) -> Result<(), Failure> {
        if let Some(view) = self.partition.global_view.as_ref().filter(|_| self.is_global) {
            view.replica.grant_rates().count_grant();
        }
        self.wait_until_replicated(until).await?;
        if grant.repeated {
            // Without a lease the revalidation refuses the grant.
            Box::pin(self.wait_for_lease(until)).await;
        }
        Ok(())
    }
}

/// A grant was committed and is not returned. The outcome is unknown: the client retries with the same key.
fn not_returned(reason: &'static str) -> Failure {
    Cause::GrantNotReturned(reason).indefinite()
}
