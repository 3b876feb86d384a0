//! What one partition shares with other regions, as any node has applied it: which region acts for its homes, and the
//! merged records of its keys.
//!
//! Not here: what only the leader of the partition has, such as home leases (`leader`).

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{EndpointName, Epoch, FencingToken, HomeId, PartitionId, RecordKey, RegionName};
use crate::consensus::global_groups::{GlobalGroups, Replica};
use crate::region::config::home_resolver::HomeResolver;
use crate::region::failure::{Cause, Failure, RETRY, storage_failure};
use crate::region::partition::remote_voters::RemoteVoters;
use crate::rules::cluster_config::replication_limits::ReplicationLimits;
use crate::rules::multi_region::attempt::{GrantName, GrantScope, LOCAL_EPOCH};
use crate::rules::multi_region::key_resolution::{self, KeySources, Resolution};
use crate::rules::multi_region::regional_epoch::missing_import;
use crate::rules::multi_region::state::{EarlierEpochs, Home, HomeConsistency, StreamId};
use crate::rules::multi_region::{controller, merge};
use crate::rules::reservation::Record;
use crate::rules::reservation::import::Import;
use crate::rules::reservation::record::StoredAnswer;
use crate::storage::store::StoreError;

/// The global state as one partition reads it.
pub(crate) struct GlobalView {
    pub(crate) global: Arc<GlobalGroups>,
    pub(crate) replica: Replica,
    pub(crate) own_region: RegionName,
    /// The last epoch in which this region was the only one, if there was one. Set at the start, before any global log
    /// is applied.
    pub(crate) single_region_until: Option<Epoch>,
    /// The recorded consistency of endpoints, cached for one epoch of each home.
    pub(crate) cached_consistency: Mutex<HashMap<HomeId, CachedConsistency>>,
    /// The other regions, as they vote on registrations.
    pub(crate) voters: Arc<RemoteVoters>,
    homes: Arc<HomeResolver>,
}

/// The recorded consistency of a home's endpoints, as cached.
#[derive(Clone, Debug)]
pub(crate) struct CachedConsistency {
    /// The epoch in which it was read.
    pub(crate) epoch: Epoch,
    /// The record.
    pub(crate) consistency: Arc<HomeConsistency>,
    /// The latest policy revision that was compared with the record and gave the same.
    pub(crate) compared_revision: u32,
}

/// The resolved state of a key, and the tokens of the grants that were known then.
pub(crate) struct KeyResolution {
    pub(crate) resolution: Resolution,
    pub(crate) tokens: Vec<GrantName>,
}

impl GlobalView {
    pub(crate) fn new(
        global: &Arc<GlobalGroups>,
        partition: PartitionId,
        (me, alone): (&RegionName, Option<Epoch>),
        voters: &Arc<RemoteVoters>,
        homes: &Arc<HomeResolver>,
    ) -> Option<Arc<Self>> {
        let replica = global.replica(partition)?.clone();
        Some(Arc::new(Self {
            global: Arc::clone(global),
            replica,
            own_region: me.clone(),
            single_region_until: alone,
            cached_consistency: Mutex::default(),
            voters: Arc::clone(voters),
            homes: Arc::clone(homes),
        }))
    }

    /// The home's state. An error until the regions have agreed on the acting region.
    pub(crate) fn require_home(&self, home: &HomeId) -> Result<Home, Failure> {
        self.replica.home(home).ok_or_else(|| Cause::Unassigned(home.clone()).definite())
    }

    /// The home's state, if this region acts for it. Otherwise an error that names the acting region.
    pub(crate) fn require_acting(&self, home: &HomeId) -> Result<Home, Failure> {
        let known = self.require_home(home)?;
        if known.acting == self.own_region { Ok(known) } else { Err(Failure::OtherRegion { region: known.acting }) }
    }

    /// Whether an epoch has ended and is neither settled nor declared lost: it may have granted keys without having
    /// replicated that.
    pub(crate) fn is_in_doubt(&self, home: &HomeId, epoch: Epoch) -> bool {
        let known = self.replica.home(home);
        known.is_some_and(|known| known.ended.iter().any(|ended| ended.epoch == epoch && ended.lost.is_none()))
    }

    /// Whether an epoch has ended and is settled or retired.
    pub(crate) fn is_settled(&self, home: &HomeId, epoch: Epoch) -> bool {
        self.replica.home(home).is_some_and(|known| known.is_settled(epoch))
    }

    /// The home's current epoch as this node has applied it.
    pub(crate) fn epoch(&self, home: &HomeId) -> Option<Epoch> {
        self.replica.group().homes().get(home).map(|known| known.epoch)
    }

    /// Whether this region acts for a home and the home is still in this epoch.
    pub(crate) fn acts_in(&self, home: &HomeId, epoch: Epoch) -> bool {
        let homes = self.replica.group().homes();
        homes.get(home).is_some_and(|known| known.epoch == epoch && known.acting == self.own_region)
    }

    /// Whether only this region has all records of a home: it was the only region, and has not replicated them all.
    pub(crate) fn is_expanding(&self, home: &Home) -> bool {
        home.acting == self.own_region && home.is_backfill_pending(self.single_region_until)
    }

    /// Whether a home has no lease holder, as far as this region knows: the last renewal that it received is older
    /// than any holder may rely on, and no node of the acting region answers. A node that merely lags behind still
    /// reaches the acting region.
    pub(crate) fn has_no_lease_holder(&self, name: &HomeId, home: &Home, is_unreached: bool) -> bool {
        let acts = home.acting == self.own_region && self.replica.later_home(name).is_none();
        (is_unreached || acts) && !self.lease_expired_for(name, home).is_zero()
    }

    /// Time since the last home lease that this node knows of expired, whichever region held it. 0 while one runs.
    pub(crate) fn lease_expired_for(&self, name: &HomeId, home: &Home) -> Duration {
        let longest_ms = controller::lease_expired_after_ms(home, self.replication_limits().home_lease_ms);
        let renewed = self.replica.group().renewal_received_at(name);
        let since = renewed.map_or(Duration::ZERO, |renewed| clock::monotonic().since(renewed));
        since.saturating_sub(Duration::from_millis(longest_ms))
    }

    /// The homes with an ended epoch that is not settled, each with the first epoch after all of those. Records of keys
    /// that were made from then on may be removed when they expire (R15).
    pub(crate) fn settled_since(&self) -> Vec<(HomeId, Epoch)> {
        let homes = self.replica.group().homes();
        let since = homes.iter().map(|(name, home)| (name.clone(), home.settled_since()));
        since.filter(|(_, since)| *since > Epoch::FIRST).collect()
    }

    /// The cluster's limits between regions, as this node has applied them. They are not read from the global group:
    /// in a cluster that gets its second region, that group has only defaults until the configuration is copied to it.
    pub(crate) fn replication_limits(&self) -> ReplicationLimits {
        self.homes.cluster_config().replication_limits
    }

    /// Converts the result of a read from the global group's store. A storage error stops the replica on this node.
    pub(crate) fn read<T>(&self, result: Result<T, StoreError>) -> Result<T, Failure> {
        result.map_err(|error| {
            self.replica.group().stop_serving(&error.to_string());
            storage_failure(&error)
        })
    }

    /// Resolves a key of a home that this region acts for in `epoch`: the regional record `own`, and what counts of the
    /// merged record (R6). An error if the replica shows another acting region or epoch.
    pub(crate) fn read_key(
        &self,
        (key, key_epoch): (&RecordKey, Option<Epoch>),
        (home, epoch): (&HomeId, Epoch),
        own: Option<&Record>,
    ) -> Result<KeyResolution, Failure> {
        let row = self.require_acting(home)?;
        if row.epoch != epoch {
            return Err(Cause::EpochChanged { open: Some(epoch) }.definite());
        }
        let merged = self.read(self.replica.record(key))?;
        let reading = match key_resolution::resolve(&self.key_sources((key, key_epoch), &row, own, merged.as_ref())) {
            // The tokens of another home do not fit into the regional record (R21).
            Resolution::NeedsImport(_) if merged.as_ref().is_some_and(|merged| merged.is_of_other_home(home)) => {
                Resolution::UseRegional(EarlierEpochs::Lost)
            }
            reading @ (Resolution::NeedsImport(_) | Resolution::Replay(_) | Resolution::UseRegional(_)) => reading,
        };
        // Own grants that are not replicated yet count as known, since they may be merged before the revalidation:
        // those from the time as a single region, `local` ones and presumed ones.
        let is_pending = row.is_backfill_pending(self.single_region_until);
        let pending = own.into_iter().flat_map(|own| &own.attempts);
        let pending =
            pending.filter(|attempt| is_pending || attempt.token.epoch == LOCAL_EPOCH || attempt.token.is_presumed());
        let pending = pending.map(|attempt| GrantName::new(attempt.token, &self.own_region));
        let replicated = merged.into_iter().flat_map(|record| record.attempts).map(|attempt| attempt.token);
        Ok(KeyResolution { resolution: reading, tokens: replicated.chain(pending).collect() })
    }

    /// Reads what other regions replicated on a `local` key. Fails if the key was granted in an epoch.
    pub(crate) fn read_local_key(
        &self,
        (key, key_epoch): (&RecordKey, Option<Epoch>),
        home: &HomeId,
        own: Option<&Record>,
    ) -> Result<KeyResolution, Failure> {
        let row = self.require_home(home)?;
        let merged = self.read(self.replica.record(key))?;
        if !key_resolution::has_only_local_grants(own, merged.as_ref()) {
            let reason = "the acting region of the key's home has granted the key meanwhile: retry";
            return Err(Cause::other(reason, RETRY).definite());
        }
        let reading = key_resolution::resolve_local(
            &self.key_sources((key, key_epoch), &row, own, merged.as_ref()),
            &self.own_region,
        );
        let tokens = merged.into_iter().flat_map(|record| record.attempts).map(|attempt| attempt.token).collect();
        Ok(KeyResolution { resolution: reading, tokens })
    }

    /// The input for resolving a key. Without a key epoch, no epoch before the current one can have granted it.
    fn key_sources<'a>(
        &self,
        (key, key_epoch): (&RecordKey, Option<Epoch>),
        home: &'a Home,
        own: Option<&'a Record>,
        merged: Option<&'a merge::MergedRecord>,
    ) -> KeySources<'a> {
        let (key_epoch, key_time_ms) = (key_epoch.unwrap_or(home.epoch), key.time_ms());
        KeySources { home, own, merged, key_epoch, key_time_ms, single_region_until: self.single_region_until }
    }

    /// The key's answer in the merged record, and the grant that it belongs to.
    pub(crate) fn merged_answer(&self, key: &RecordKey) -> Result<Option<(GrantName, StoredAnswer)>, Failure> {
        let Some(merged) = self.read(self.replica.record(key))? else { return Ok(None) };
        let token = merged.answer().map(|(token, _)| token.clone());
        Ok(token.zip(key_resolution::answer_record(&merged, key.time_ms()).and_then(|record| record.answer)))
    }

    /// The key's completed response in the merged record, as a record. Works on any node, without leadership or a
    /// lease. `None` if the key is not completed there.
    pub(crate) fn answer_record(&self, key: &RecordKey) -> Result<Option<Record>, Failure> {
        let merged = self.read(self.replica.record(key))?;
        Ok(merged.and_then(|merged| key_resolution::answer_record(&merged, key.time_ms())))
    }

    /// Whether the key's time is at or below the global horizon of its endpoint (R15): all regions have removed such
    /// keys, and this one may never have had it. The horizon of its home covers the keys of retired epochs (R4).
    pub(crate) fn has_passed_horizon(
        &self,
        key: &RecordKey,
        home: &HomeId,
        endpoint: &EndpointName,
    ) -> Result<bool, Failure> {
        let of_home = self.replica.group().homes().get(home).and_then(|home| home.horizon_ms);
        let horizon_ms = self.read(self.replica.group().store().horizon(&key.tenant, endpoint))?.max(of_home);
        Ok(key.time_ms().zip(horizon_ms).is_some_and(|(time_ms, horizon_ms)| time_ms <= horizon_ms))
    }

    /// The import that marks a regional record without an answer as completed in another region, or tells one of
    /// retracted answers. `None` if there is no such record, or no such completion.
    pub(crate) fn completion_import(&self, key: &RecordKey, own: Option<&Record>) -> Result<Option<Import>, Failure> {
        if own.is_none() {
            return Ok(None);
        }
        let merged = self.read(self.replica.record(key))?;
        Ok(merged
            .filter(|merged| merged.answer().is_some())
            .and_then(|merged| missing_import(own, &merged, false, |_| false)))
    }

    /// Waits until the global group has merged this region's stream of an epoch up to a position. Returns `false` at
    /// the deadline, or if the epoch is settled or retired and its stream was removed.
    pub(crate) async fn wait_merged(
        &self,
        home: &HomeId,
        (epoch, incarnation): (Epoch, u64),
        up_to: u64,
        until: Monotonic,
    ) -> Result<bool, StoreError> {
        let id = StreamId { home: home.clone(), epoch, region: self.own_region.clone(), incarnation };
        let is_merged = || match self.replica.stream(&id) {
            Ok(stream) if stream.watermark >= up_to => Some(Ok(true)),
            Ok(_) if self.replica.home(home).is_none_or(|known| known.owner(epoch).is_none()) => Some(Ok(false)),
            Ok(_) => None,
            Err(error) => Some(Err(error)),
        };
        clock::wait_until(self.replica.applied_notify(), until, is_merged).await.unwrap_or(Ok(false))
    }

    /// Whether a grant may be returned, by what other regions have replicated (R8): the home is in the same epoch, and
    /// no other region has a later state of the key. `known` are the grants that the merged record had at the proposal.
    pub(crate) fn may_return_grant(
        &self,
        key: &RecordKey,
        (home, scope): (&HomeId, GrantScope),
        known: &[GrantName],
        granted: FencingToken,
    ) -> Result<bool, Failure> {
        if let GrantScope::Epoch(epoch) = scope
            && !self.acts_in(home, epoch)
        {
            return Ok(false);
        }
        let merged = self.read(self.replica.record(key)).map_err(Failure::into_indefinite)?;
        if scope != GrantScope::Local && merged.as_ref().is_some_and(|merged| merged.is_of_other_home(home)) {
            return Ok(false);
        }
        Ok(key_resolution::is_grant_valid(merged.as_ref(), known, &GrantName::new(granted, &self.own_region)))
    }
}
