//! The stored state of a partition's global group: homes, streams, consistency levels.

use std::collections::BTreeMap;
use std::sync::Arc;

use sha2::{Digest as _, Sha256};

use crate::base::ids::{Digest, EndpointName, Epoch, HomeId, RegionName, TenantId};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::rules::cluster_config::Signature;
use crate::rules::multi_region::attempt::LOCAL_EPOCH;
use crate::rules::multi_region::electorate::Voting;
use crate::rules::policy::Consistency;
use crate::rules::policy::consistency_rules::ConsistencyRules;

/// A home, stored as one row. [`DecisionLimits`] bound everything in it that can grow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Home {
    /// The current epoch.
    pub epoch: Epoch,
    /// The region that acts in it.
    pub acting: RegionName,
    /// The incarnation of that region, which is also that of the epoch's stream (R16).
    pub incarnation: u64,
    /// Set if the current epoch is lost, because its region's data went back in time. Only a takeover ends it (R16).
    pub lost: Option<EpochLoss>,
    /// The number of the last renewal, counted over all epochs. 0 before the first.
    pub renewal: u64,
    /// The epoch of the last renewal. In a later epoch the acting region has no lease yet.
    pub renewed_in: Option<Epoch>,
    /// The longest lease in the epoch of the last renewal, in milliseconds. A candidate waits that long, plus margins,
    /// after it received the last renewal (R1). A shorter renewal does not reduce it, since the lease holder may not
    /// have applied that one.
    pub lease_ms: u32,
    /// Ended epochs that are neither settled nor retired, including lost ones. Ascending.
    pub ended: Vec<UnsettledEpoch>,
    /// The epoch since which every key of the home is `global`, whatever its endpoint (R12). `None` if not all are.
    pub global_since: Option<Epoch>,
    /// The latest time of a key that a retired epoch may have hidden. Such a key is expired, not new (R4).
    pub horizon_ms: Option<u64>,
    /// The regions that may act, the preferred one first.
    pub order: Vec<RegionName>,
    /// The incarnations of restored regions. All others have incarnation 0.
    pub incarnations: BTreeMap<RegionName, u64>,
    /// The registrations of the current epoch. `None` if it makes none (R20).
    pub voting: Option<Voting>,
}

/// An ended epoch whose stream is not merged completely.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsettledEpoch {
    /// The epoch.
    pub epoch: Epoch,
    /// The region that acted.
    pub region: RegionName,
    /// The incarnation of its stream.
    pub incarnation: u64,
    /// When it ended, in global log time.
    pub ended_at: LogTime,
    /// Set if the epoch is lost.
    pub lost: Option<EpochLoss>,
    /// Its registrations. `None` if it made none.
    pub voting: Option<Voting>,
}

impl UnsettledEpoch {
    /// Until when a lost epoch may hide a key: for the longest retention, and the furthest that a key's time may be
    /// ahead (R4). A retention that is known counts from the declaration, since callers have waited until then. `None`
    /// if the epoch is not lost.
    #[must_use]
    pub fn hides_until(&self) -> Option<LogTime> {
        let lost = self.lost.as_ref()?;
        let longest = self.ended_at.plus_ms(*limits::RETENTION_MS.end());
        let kept = lost.retention_ms.map_or(longest, |retention_ms| lost.at.plus_ms(retention_ms).min(longest));
        Some(kept.plus_ms(limits::MAX_KEY_TIME_AHEAD_MS))
    }
}

/// When and why an epoch was marked lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EpochLoss {
    /// Global log time.
    pub at: LogTime,
    /// The cause.
    pub cause: LossCause,
    /// The longest retention that was in force, in milliseconds. `None`: it is not known.
    pub retention_ms: Option<u64>,
}

/// Why an epoch is lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LossCause {
    /// An operator declared it lost (R4).
    Declared(Signature),
    /// Its region was restored to an earlier state (R16).
    Restored {
        /// The new incarnation of the region.
        incarnation: u64,
    },
}

/// The region that writes the stream of an epoch, and the state of that epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamOwner<'a> {
    /// The region that acted.
    pub region: &'a RegionName,
    /// Its incarnation.
    pub incarnation: u64,
    /// When the epoch ended, if it has.
    pub ended: Option<LogTime>,
    /// Set if the epoch is lost.
    pub lost: Option<&'a EpochLoss>,
}

impl Home {
    /// A home without a lease, earlier epochs and registrations.
    pub(super) fn new(epoch: Epoch, acting: RegionName, order: Vec<RegionName>) -> Self {
        Self {
            epoch,
            acting,
            incarnation: 0,
            lost: None,
            renewal: 0,
            renewed_in: None,
            lease_ms: 0,
            ended: Vec::new(),
            global_since: None,
            horizon_ms: None,
            order,
            incarnations: BTreeMap::new(),
            voting: None,
        }
    }

    /// The owner of an epoch's stream. `None` if the epoch is settled or retired, or has not begun.
    #[must_use]
    pub fn owner(&self, epoch: Epoch) -> Option<StreamOwner<'_>> {
        if epoch == self.epoch {
            let (region, incarnation, lost) = (&self.acting, self.incarnation, self.lost.as_ref());
            return Some(StreamOwner { region, incarnation, ended: None, lost });
        }
        let UnsettledEpoch { region, incarnation, ended_at, lost, .. } =
            self.ended.iter().find(|ended| ended.epoch == epoch)?;
        Some(StreamOwner { region, incarnation: *incarnation, ended: Some(*ended_at), lost: lost.as_ref() })
    }

    /// Whether an epoch is settled or retired.
    #[must_use]
    pub fn is_settled(&self, epoch: Epoch) -> bool {
        epoch < self.epoch && self.owner(epoch).is_none()
    }

    /// The registrations of an epoch that is neither settled nor retired.
    #[must_use]
    pub(crate) fn voting_in(&self, epoch: Epoch) -> Option<&Voting> {
        let ended = || self.ended.iter().find(|ended| ended.epoch == epoch)?.voting.as_ref();
        if epoch == self.epoch { self.voting.as_ref() } else { ended() }
    }

    /// Records that the registrations of an epoch below a number have ended.
    pub(super) fn end_registrations(&mut self, epoch: Epoch, below: u64) {
        let ended = self.ended.iter_mut().map(|ended| (ended.epoch, &mut ended.voting));
        let found = ended.chain([(self.epoch, &mut self.voting)]).find(|(of, _)| *of == epoch);
        if let Some((_, Some(voting))) = found {
            voting.ended_below = voting.ended_below.max(below);
        }
    }

    /// The incarnation of a region.
    #[must_use]
    pub(crate) fn incarnation_of(&self, region: &RegionName) -> u64 {
        self.incarnations.get(region).copied().unwrap_or_default()
    }

    /// Whether every epoch from `from` up to the current one is settled or retired (R15).
    #[must_use]
    pub(crate) fn is_settled_since(&self, from: Epoch) -> bool {
        self.ended.iter().all(|ended| ended.epoch < from)
    }

    /// The first epoch from which on all are settled or retired, the current one excepted. The regional sweep needs it
    /// (R15).
    #[must_use]
    pub(crate) fn settled_since(&self) -> Epoch {
        self.ended.last().map_or(Epoch::FIRST, |ended| Epoch(ended.epoch.0.saturating_add(1)))
    }

    /// Whether only this region has the complete records of the home: it was the only region up to epoch `alone`, no
    /// other has acted since, and that epoch is not fully replicated.
    #[must_use]
    pub(crate) fn is_backfill_pending(&self, alone: Option<Epoch>) -> bool {
        let alone = alone.map(|alone| alone.max(self.first_epoch()));
        alone.is_some_and(|alone| self.epoch.0 <= alone.0.saturating_add(1) && !self.is_settled(alone))
    }

    /// The epoch that a former single-region cluster was in when it got more regions: 1, or that of its last restore.
    /// The latter is known until the lost epoch before it is retired, which waits for its records to be replicated.
    #[must_use]
    pub(crate) fn first_epoch(&self) -> Epoch {
        let is_of_restore = |lost: &EpochLoss| lost.cause == LossCause::Restored { incarnation: 0 };
        let before = self.ended.first().filter(|ended| ended.lost.as_ref().is_some_and(is_of_restore));
        before.map_or(Epoch::FIRST, |before| Epoch(before.epoch.0.saturating_add(1)))
    }

    /// The epoch that the last restore began, its time and its retention in milliseconds, until it hides no key.
    #[must_use]
    pub(crate) fn last_restore(&self) -> Option<(Epoch, LogTime, u64)> {
        self.ended.iter().rev().find_map(|ended| {
            let lost = ended.lost.as_ref().filter(|lost| matches!(lost.cause, LossCause::Restored { .. }))?;
            Some((Epoch(ended.epoch.0.saturating_add(1)), lost.at, lost.retention_ms?))
        })
    }

    /// Whether every key was `global` for the whole epoch. Such an epoch hides no grant that a caller received (R12).
    #[must_use]
    pub(crate) fn is_wholly_global(&self, epoch: Epoch) -> bool {
        self.global_since.is_some_and(|since| epoch >= since)
    }

    /// Whether the merged state of a grant without a completion counts in the acting region (R6, R7): the grant's epoch
    /// is settled, retired or lost, or every key was `global` in it. Completions always count. That the grant's own
    /// endpoint was `global` is not enough: the key may have been granted for another endpoint since.
    ///
    /// No more mutations are expected of a lost epoch, so the successor counts the leases of the grants that are known.
    #[must_use]
    pub fn trusts(&self, epoch: Epoch) -> bool {
        let is_over = epoch < self.epoch && self.ended.iter().all(|ended| ended.epoch != epoch || ended.lost.is_some());
        is_over || self.is_wholly_global(epoch)
    }

    /// Whether a region that is cut off may have extended the lease of a grant of this epoch (R26): it has acted since.
    #[must_use]
    pub fn may_hide_extension(&self, grant: Epoch) -> bool {
        self.ended.iter().any(|ended| ended.epoch > grant && !self.trusts(ended.epoch))
    }

    /// Whether the region may void a grant that it returned to no call, while `open` is its open epoch.
    ///
    /// It may not void a grant of an earlier epoch: another region may have returned it. Nor may it where every key is
    /// `global`: the next acting region counts merged grants at once, and returns this one to a call with the same
    /// nonce. If this epoch is lost, its successor counts the grant too but does not return it: see
    /// [`Home::may_repeat`].
    #[must_use]
    pub fn may_void(&self, grant: Epoch, open: Epoch) -> bool {
        grant == open && !self.is_wholly_global(open)
    }

    /// Whether the acting region may return a grant of this epoch again, to a call with the same nonce (R9).
    ///
    /// It may not while the epoch belongs to another region and is not settled: that region may have voided the grant
    /// and failed before it replicated that. The key would then be free in both regions while a client executes it.
    #[must_use]
    pub fn may_repeat(&self, grant: Epoch) -> bool {
        let is_others = |owner: StreamOwner<'_>| *owner.region != self.acting || owner.incarnation != self.incarnation;
        self.is_wholly_global(grant) || !self.owner(grant).is_some_and(is_others)
    }

    /// Whether the region may grant `local` keys of the key epoch `mint` (R17): it may act for the home or does, and
    /// not every key of the home is `global`. A disconnected region does not learn that they became `global`, except by
    /// a key epoch that is higher than the epoch it knows.
    #[must_use]
    pub(crate) fn grants_local(&self, region: &RegionName, mint: Epoch) -> bool {
        let may_act = self.acting == *region || self.order.contains(region);
        may_act && self.global_since.is_none() && mint <= self.epoch
    }

    /// Whether earlier epochs may hide a grant of a key with the key epoch `mint` (R4, R6).
    ///
    /// An epoch hides nothing only if every key was `global` in it. That the requested endpoint was `global` is not
    /// enough: the hidden grant may be of another endpoint that the same requests used then.
    #[must_use]
    pub(crate) fn earlier_epochs(&self, mint: Epoch) -> EarlierEpochs {
        let open = || self.ended.iter().filter(|ended| ended.epoch >= mint && !self.is_wholly_global(ended.epoch));
        match (open().next(), open().all(|ended| ended.lost.is_some())) {
            (None, _) => EarlierEpochs::Settled,
            (Some(_), true) => EarlierEpochs::Lost,
            (Some(_), false) => EarlierEpochs::Unsettled,
        }
    }
}

/// The state of the earlier epochs that may have granted a key, from the least doubt to the most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum EarlierEpochs {
    /// All are settled or retired.
    #[default]
    Settled,
    /// The others are lost. Also used if another region may have executed the key as `local`: the next grant is flagged
    /// in both cases.
    Lost,
    /// At least one is neither settled nor retired nor lost.
    Unsettled,
}

/// The identity of a stream.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId {
    /// The home.
    pub home: HomeId,
    /// The epoch; [`LOCAL_EPOCH`] for the stream of `local` grants.
    pub epoch: Epoch,
    /// The region that writes it.
    pub region: RegionName,
    /// Its incarnation.
    pub incarnation: u64,
}

impl StreamId {
    /// Whether it is the stream of `local` grants.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.epoch == LOCAL_EPOCH
    }

    /// The position before the first one. An epoch's stream begins at position 1. The positions of the `local` stream
    /// continue across incarnations: each begins above all that earlier ones can have used, so that no `local` token is
    /// granted twice.
    #[must_use]
    pub fn position_before_first(&self) -> u64 {
        if self.is_local() { self.incarnation.saturating_mul(limits::POSITIONS_PER_INCARNATION) } else { 0 }
    }

    /// The state of the stream before its first mutation.
    #[must_use]
    pub fn empty(&self) -> MergedStream {
        let mut digest = Sha256::new().chain_update(b"holdfast-stream-v1\0");
        for name in [self.home.as_str(), self.region.as_str()] {
            digest.update(name);
            digest.update([0]);
        }
        digest.update(self.incarnation.to_be_bytes());
        digest.update(self.epoch.0.to_be_bytes());
        MergedStream { watermark: self.position_before_first(), chain: Digest(digest.finalize().into()), sealed: false }
    }
}

/// How far the global group has merged a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MergedStream {
    /// The position of the last mutation that was merged.
    pub watermark: u64,
    /// The chain hash at the watermark, over all mutations in order.
    pub chain: Digest,
    /// Whether the last mutation is the seal, which ends the stream (R3).
    pub sealed: bool,
}

/// The chain hash after another mutation.
#[must_use]
pub fn next_chain_hash(chain: Digest, mutation: Digest) -> Digest {
    Digest(Sha256::new().chain_update(chain.0).chain_update(mutation.0).finalize().into())
}

/// The consistency levels that all regions use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsistencyRevision {
    /// The policy revision that they come from; 0 if none.
    pub revision: u32,
    /// The consistency of each endpoint.
    pub endpoints: Arc<ConsistencyRules>,
}

/// The consistency levels of a home's endpoints. They change only with a planned takeover (R14), so a region that
/// applies the change has all earlier grants. Before the first change every endpoint is `home`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HomeConsistency {
    /// The first epoch in which they hold throughout.
    pub since: Epoch,
    /// The consistency levels.
    pub current: ConsistencyRevision,
}

impl Default for HomeConsistency {
    fn default() -> Self {
        Self { since: Epoch::FIRST, current: ConsistencyRevision::default() }
    }
}

impl HomeConsistency {
    /// The consistency of an endpoint's keys.
    #[must_use]
    pub fn get(&self, tenant: &TenantId, endpoint: &EndpointName) -> Consistency {
        self.current.endpoints.get(tenant, endpoint)
    }

    /// Whether an endpoint was `global` for the whole epoch. Levels from before `since` are not stored, and count as
    /// not `global` (R12).
    #[must_use]
    pub(crate) fn is_wholly_global(&self, epoch: Epoch, tenant: &TenantId, endpoint: &EndpointName) -> bool {
        epoch >= self.since && self.get(tenant, endpoint) == Consistency::Global
    }

    /// The levels after a takeover that sets them from the given epoch on.
    #[must_use]
    pub fn after(&self, epoch: Epoch, agreed: &ConsistencyRevision) -> Self {
        let is_same = self.current.endpoints == agreed.endpoints;
        Self { since: if is_same { self.since } else { epoch }, current: agreed.clone() }
    }
}

/// The row of the group itself: the range of its conflict ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupRow {
    /// The number of the oldest entry that is kept.
    pub ledger_first: u64,
    /// The number of the next entry.
    pub ledger_next: u64,
}

impl Default for GroupRow {
    fn default() -> Self {
        Self { ledger_first: 1, ledger_next: 1 }
    }
}

/// Limits of the decisions. They are part of the replicated rules: all replicas must use the same ones, so changing
/// them needs a new version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DecisionLimits {
    /// Ended epochs of one home that are neither settled nor retired.
    pub ended: usize,
    /// Regions that may act for one home.
    pub regions: usize,
    /// Rules in the consistency levels of a home.
    pub consistency_rules: usize,
    /// Mutations of one `Ship`.
    pub mutations: usize,
    /// Total bytes of these mutations, unless there is only one.
    pub bytes: usize,
    /// Bytes of one mutation.
    pub mutation_bytes: usize,
    /// Grants of one key.
    pub attempts: usize,
    /// Envelopes of one grant.
    pub envelopes: usize,
    /// Grants without room that a record remembers.
    pub not_kept: usize,
    /// Records of one `Sweep`, or entries of one `Prune`.
    pub swept: usize,
    /// Tasks of one `Acknowledge`.
    pub tasks: usize,
}

impl DecisionLimits {
    /// The limits in use.
    pub const STANDARD: Self = Self {
        ended: limits::MAX_ENDED_EPOCHS,
        regions: limits::MAX_HOME_REGIONS,
        consistency_rules: limits::MAX_POLICY_TARGETS,
        mutations: limits::MAX_SHIPMENT_MUTATIONS,
        bytes: limits::MAX_SHIPMENT_BYTES,
        mutation_bytes: limits::MAX_MUTATION_BYTES,
        attempts: limits::MAX_MERGED_ATTEMPTS,
        envelopes: limits::MAX_MERGED_ENVELOPES,
        not_kept: limits::MAX_NAME_ONLY_ENTRIES,
        swept: limits::MAX_RECORDS_PER_SWEEP as usize,
        tasks: limits::MAX_TASK_PAGE,
    };
}

/// The parts of a log entry that do not depend on its command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GlobalContext {
    /// Global log time.
    pub now: LogTime,
    /// The leader's clock, if the entry is dated.
    pub clock: Option<LogTime>,
    /// The limits.
    pub limits: DecisionLimits,
}

impl GlobalContext {
    /// The time of the entry for people.
    pub(crate) fn date(&self) -> LogTime {
        self.clock.unwrap_or(self.now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::policy::pattern::{Pattern, Target};

    fn ended(epoch: u64, is_lost: bool) -> UnsettledEpoch {
        let region = RegionName::parse("eu").unwrap();
        let lost = is_lost.then(|| EpochLoss {
            at: LogTime::default(),
            cause: LossCause::Restored { incarnation: 1 },
            retention_ms: None,
        });
        UnsettledEpoch { epoch: Epoch(epoch), region, incarnation: 0, ended_at: LogTime::default(), lost, voting: None }
    }

    /// A home with "eu" acting in epoch 9.
    fn home() -> Home {
        let eu = RegionName::parse("eu").unwrap();
        Home {
            epoch: Epoch(9),
            acting: eu.clone(),
            incarnation: 0,
            lost: None,
            renewal: 0,
            renewed_in: None,
            lease_ms: 0,
            ended: vec![ended(3, false), ended(5, true), ended(7, false)],
            global_since: None,
            horizon_ms: None,
            order: vec![eu],
            incarnations: BTreeMap::new(),
            voting: None,
        }
    }

    /// In the next epoch every key of the home may be `global`, and another region may grant this one.
    #[test]
    fn a_region_that_is_behind_grants_no_later_key_as_local() {
        let [eu, us] = ["eu", "us"].map(|name| RegionName::parse(name).unwrap());
        let grants = |home: &Home, region: &RegionName| [1, 9, 10].map(|mint| home.grants_local(region, Epoch(mint)));
        assert_eq!(grants(&home(), &eu), [true, true, false]);
        assert_eq!(grants(&home(), &us), [false; 3], "it may not act for the home");
        assert_eq!(grants(&Home { global_since: Some(Epoch(9)), ..home() }, &eu), [false; 3]);
    }

    #[test]
    fn epochs_since_the_key_epoch_may_hide_a_grant() {
        let home = home();
        let cases = [
            (1, EarlierEpochs::Unsettled),
            (4, EarlierEpochs::Unsettled),
            (7, EarlierEpochs::Unsettled),
            (8, EarlierEpochs::Settled),
            (9, EarlierEpochs::Settled),
        ];
        for (mint, past) in cases {
            assert_eq!(home.earlier_epochs(Epoch(mint)), past, "minted in {mint}");
        }
        assert_eq!(home.settled_since(), Epoch(8));
        assert!(home.is_settled_since(Epoch(8)) && !home.is_settled_since(Epoch(7)));
        let trusted = [2, 3, 5, 7, 9].map(|epoch| home.trusts(Epoch(epoch)));
        assert_eq!(trusted, [true, false, true, false, false], "what is settled or lost counts");
        let repeated = |home: &Home| [2, 3, 5, 7, 9].map(|epoch| home.may_repeat(Epoch(epoch)));
        assert_eq!(repeated(&home), [true; 5], "all are of its own epochs");
        let successor = Home { acting: RegionName::parse("us").unwrap(), ..home.clone() };
        assert_eq!(repeated(&successor), [true, false, false, false, true], "what is lost is not settled");
        assert_eq!(repeated(&Home { global_since: Some(Epoch(5)), ..successor }), [true, false, true, true, true]);
        assert_eq!(home.earlier_epochs(Epoch(7)), EarlierEpochs::Unsettled, "another endpoint's grant may be hidden");
        let of = |since| Home { global_since: Some(Epoch(since)), ..home.clone() };
        assert_eq!(of(6).earlier_epochs(Epoch(4)), EarlierEpochs::Lost, "a wholly global epoch hides nothing");
        assert_eq!(of(5).earlier_epochs(Epoch(4)), EarlierEpochs::Settled);
    }

    #[test]
    fn an_endpoint_is_wholly_global_from_the_change_on() {
        let (tenant, endpoint) = (TenantId::parse("acme").unwrap(), EndpointName::parse("pay").unwrap());
        let agreed = |revision, consistency| {
            let target = Target { tenant: None, pattern: Pattern::parse("p*").unwrap() };
            ConsistencyRevision { revision, endpoints: ConsistencyRules::new(vec![(target, consistency)]).into() }
        };
        let wholly = |contracts: &HomeConsistency| {
            [3, 4, 5].map(|epoch| contracts.is_wholly_global(Epoch(epoch), &tenant, &endpoint))
        };
        let global = HomeConsistency::default().after(Epoch(4), &agreed(1, Consistency::Global));
        assert_eq!(wholly(&global), [false, true, true]);
        let same = global.after(Epoch(5), &agreed(2, Consistency::Global));
        assert_eq!((wholly(&same), same.current.revision), ([false, true, true], 2), "its consistency did not change");
        assert_eq!(wholly(&global.after(Epoch(5), &agreed(2, Consistency::Home))), [false; 3]);
        assert_eq!(wholly(&HomeConsistency::default()), [false; 3]);
    }
}
