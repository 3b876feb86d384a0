//! `local` keys: the region that receives the request grants them, whichever region acts for their home, and without a
//! connection to other regions (R17).
//!
//! Home leases, failover, doubt and the bounds on replication lag do not apply to them. They have a stream of their
//! own, which never ends. Two regions may grant one key at the same time; the conflict is found when both have
//! replicated.
//!
//! The endpoint alone does not decide whether a key is `local`: a key that was granted in an epoch stays with the
//! acting region. A region cannot hold a key that another region grants, so endpoints with `on_lapse = "hold"` have no
//! `local` keys. An endpoint that fails open has some while its home has no lease holder.

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{HomeId, RecordKey};
use crate::region::calls::ReserveCall;
use crate::region::failure::{Cause, Failure, RETRY, from_propose_error};
use crate::region::keys::KeyService;
use crate::region::partition::Partition;
use crate::rules::multi_region::attempt::LOCAL_EPOCH;
use crate::rules::multi_region::state::StreamId;
use crate::rules::multi_region::{key_resolution, merge};
use crate::rules::policy::FailMode;
use crate::rules::reservation::Record;

impl KeyService {
    /// Checks a redirect to another region: this region may have granted the key as `local`. Only its leader, after a
    /// linearizable read, can exclude that; a follower or a deposed leader may not have applied the grant. Any other
    /// result is returned unchanged.
    ///
    /// # Errors
    /// The failure in `result`, or one that says that this region cannot exclude a `local` grant at the moment.
    pub(crate) async fn check_local_before_redirect<A>(
        &self,
        key: &RecordKey,
        result: Result<A, Failure>,
        until: Monotonic,
    ) -> Result<A, Failure> {
        let Err(Failure::OtherRegion { .. }) = result else { return result };
        let partition = self.partitions.of(key)?;
        if !partition.may_have_local_grant(key)? {
            return result;
        }
        let _leader = partition.wait_for_leader(until).await?;
        match tokio::time::timeout(until.since(clock::monotonic()), partition.group.confirm_read()).await {
            Ok(leads) => leads.map_err(from_propose_error)?,
            Err(_) => return Err(Cause::NotApplied("whether it still leads the partition".to_owned()).definite()),
        }
        if partition.has_local_grant(key)? {
            return Err(Cause::other("this region has just granted the key: retry", RETRY).definite());
        }
        result
    }

    /// Returns the node to call before a call is forwarded to the acting region: the leader of this region, which may
    /// have granted the key as `local`. That is possible if the endpoint fails open, or if the home has `local` keys.
    /// `None`: it cannot have, this node leads, or the leader is unreachable. A conflict that follows from that is
    /// found when both regions have replicated.
    #[must_use]
    pub(crate) fn local_leader_hint(&self, call: &ReserveCall) -> Option<u64> {
        let partition = self.partitions.of(&call.key).ok()?;
        let home = partition.place(&call.key, &self.config.homes.resolve(&call.key).ok()??, None).ok()?.home;
        let fails_open = || {
            self.config.with_effective_policy(&call.key.tenant, &call.endpoint, |policy, _| {
                policy.contract.fail == FailMode::Open
            })
        };
        let may_have = partition.shared_view(&home).is_some()
            && (partition.group.has_local_stream(&home) || fails_open() == Ok(true));
        let leader = partition.group.leader().leader.filter(|leader| *leader != self.node_id);
        leader.filter(|leader| may_have && self.peers.is_reachable(*leader))
    }
}

impl Partition {
    /// Whether this region has granted a key as `local`, and no region has in an epoch.
    pub(crate) fn has_local_grant(&self, key: &RecordKey) -> Result<bool, Failure> {
        if self.global_view.is_none() {
            return Ok(false);
        }
        let own = self.read(self.group.record(key))?;
        Ok(own.is_some() && self.has_only_local_grants(key, own.as_ref())?)
    }

    /// Whether this region may have granted a key as `local`, as far as this node has applied. False once the key was
    /// granted in an epoch.
    fn may_have_local_grant(&self, key: &RecordKey) -> Result<bool, Failure> {
        self.has_only_local_grants(key, self.read(self.group.record(key))?.as_ref())
    }

    fn has_only_local_grants(&self, key: &RecordKey, own: Option<&Record>) -> Result<bool, Failure> {
        Ok(key_resolution::has_only_local_grants(own, self.merged_record(key)?.as_ref()))
    }

    pub(crate) fn merged_record(&self, key: &RecordKey) -> Result<Option<merge::MergedRecord>, Failure> {
        let merged = self.global_view.as_ref().map(|view| view.read(view.replica.record(key))).transpose()?;
        Ok(merged.flatten())
    }

    /// Returns the grants that other regions made of a `local` key without an answer.
    pub(crate) fn remote_grants(&self, key: &RecordKey, own: Option<&Record>) -> Result<Option<Record>, Failure> {
        let Some(view) = &self.global_view else { return Ok(None) };
        Ok(self
            .merged_record(key)?
            .and_then(|merged| key_resolution::record_of_foreign_grants(own, &merged, &view.own_region)))
    }

    /// Number of mutations of a home's `local` keys that are not replicated yet, as far as this node has applied both
    /// logs. `None` if there were no such keys.
    pub(crate) fn unreplicated_local(&self, home: &HomeId) -> Option<u64> {
        let view = self.global_view.as_ref()?;
        let own = self.group.regional_home(home);
        let last = own.local?.next.saturating_sub(1);
        let (home, region) = (home.clone(), view.own_region.clone());
        let id = StreamId { home, epoch: LOCAL_EPOCH, region, incarnation: own.incarnation };
        // If the stream cannot be read, all of it counts as unreplicated. The read error is reported elsewhere.
        Some(view.replica.stream(&id).map_or(last, |known| last.saturating_sub(known.watermark)))
    }
}
