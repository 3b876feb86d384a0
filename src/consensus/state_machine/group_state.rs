//! The state of a group besides its records. It is published with every written batch, so the parts that change rarely
//! are shared between versions.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;

use crate::base::clock::Monotonic;
use crate::base::ids::HomeId;
use crate::base::time::LogTime;
use crate::consensus::state_machine::clock_jumps::ClockJumps;
use crate::consensus::state_machine::early_marks::EarlyMarks;
use crate::consensus::state_machine::regional_home::RegionalHome;
use crate::consensus::state_machine::term_starts::TermStarts;
use crate::rules::cluster_config::ClusterConfig;
use crate::rules::cluster_config::positions::mark_of;
use crate::rules::multi_region::Home;
use crate::rules::multi_region::state::LossCause;
use crate::storage::codec::token::ClusterKey;
use crate::storage::codec::{CodecError, FORMAT, pb, wire};

/// The state of a group besides its records. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GroupState {
    /// The last applied entry.
    pub applied: Option<pb::LogId>,
    /// The members of the group, and the entry that set them.
    pub membership: Option<Arc<pb::StoredMembership>>,
    /// Log time.
    pub log_time: LogTime,
    /// Whether the leader's clock has jumped ahead, and log time stays behind it.
    pub clock_held: bool,
    /// How far log time stays behind that clock. 0: log time stands still until the leader has proposed `FollowElapsedTime`.
    pub(super) clock_lead_ms: u64,
    /// The clock reading up to which an operator accepted a jump, in milliseconds since the Unix epoch.
    pub(super) accepted_clock_unix_ms: u64,
    /// The accepted jumps, which delay expiry.
    pub(super) clock_jumps: ClockJumps,
    /// When the last terms began.
    pub(super) term_starts: TermStarts,
    /// The homes in a regional log.
    pub homes: Arc<BTreeMap<HomeId, RegionalHome>>,
    /// The cluster keys, the current one first. Only partition 0 has any.
    pub cluster_keys: Arc<[ClusterKey]>,
    /// The voters that create the global groups of a former single-region cluster. From then on, this group decides no
    /// changes of the cluster configuration.
    pub founders: Arc<[pb::NodeAddress]>,
    /// The floor of the votes, as it is stored. Readers take it from the table of votes, which changes first.
    pub(super) vote_floor: u64,
    /// The number of the next entry in the audit log.
    pub next_audit: u64,
    /// The cluster configuration, which partition 0 stores in rows of its own.
    pub cluster_config: Arc<ClusterConfig>,
    /// The homes of a global group, each in a row of its own.
    pub global_homes: Arc<GlobalHomes>,
    /// When this process received the last renewal of each home in `global_homes`, committed or not, or the entry that
    /// began its epoch, if that is later. The start of the process, if the entry is older.
    pub renewals: Arc<BTreeMap<HomeId, Monotonic>>,
}

/// The homes of a partition in the global group.
pub(crate) type GlobalHomes = BTreeMap<HomeId, Home>;

impl GroupState {
    /// The index of the last applied entry.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.applied.map_or(0, |id| id.index)
    }

    /// The mark in the position of that entry.
    pub(crate) fn mark(&self) -> u8 {
        self.term_starts.mark(self.position()).unwrap_or(mark_of(self.log_time))
    }

    /// The mark of an applied entry, if it is known. `early` has those of entries that are not dated.
    pub(in crate::consensus) fn mark_at(&self, index: u64, early: &EarlyMarks) -> Option<u8> {
        if self.term_starts.0.is_empty() { early.get(index) } else { self.term_starts.mark(index) }
    }

    /// The time by which records expire and lost epochs stop hiding keys, at the log time `now`. It is behind that for a
    /// while after an accepted jump of the clock.
    #[must_use]
    pub(crate) fn expiry_time_at(&self, now: LogTime) -> LogTime {
        self.clock_jumps.expiry_time(now)
    }

    /// [`GroupState::expiry_time_at`] the applied log time.
    #[must_use]
    pub(crate) fn expiry_time(&self) -> LogTime {
        self.expiry_time_at(self.log_time)
    }

    /// For how many more milliseconds a restore may hide keys, so that their grants are flagged.
    #[must_use]
    pub(crate) fn restore_hides_for_ms(&self) -> u64 {
        let ended = self.global_homes.values().flat_map(|home| &home.ended);
        let restored = ended
            .filter(|ended| ended.lost.as_ref().is_some_and(|lost| matches!(lost.cause, LossCause::Restored { .. })));
        let ends =
            restored.filter_map(|ended| ended.hides_until()).chain(self.homes.values().map(|home| home.hides_until));
        ends.max().unwrap_or_default().unix_ms().saturating_sub(self.expiry_time().unix_ms())
    }

    /// The last time at which a restore or a lost epoch may hide a key.
    pub(super) fn hides_until(&self) -> LogTime {
        let lost = self.global_homes.values().flat_map(|home| &home.ended).filter_map(|ended| ended.hides_until());
        lost.chain(self.homes.values().map(|home| home.hides_until)).max().unwrap_or_default()
    }

    /// Changes a home of a global group. `received_at` is when this process received the entry that changed it.
    pub(super) fn put_global_home(&mut self, name: HomeId, home: Home, received_at: Monotonic) {
        let last = |home: &Home| (home.epoch, home.renewal);
        if self.global_homes.get(&name).map(last) != Some(last(&home)) {
            Arc::make_mut(&mut self.renewals).insert(name.clone(), received_at);
        }
        Arc::make_mut(&mut self.global_homes).insert(name, home);
    }

    /// A home of the regional log. One that is not known yet has no epoch.
    #[must_use]
    pub fn home(&self, name: &HomeId) -> &RegionalHome {
        static UNKNOWN: LazyLock<RegionalHome> = LazyLock::new(RegionalHome::default);
        self.homes.get(name).unwrap_or(&UNKNOWN)
    }

    /// Whether any home has a stream to other regions.
    #[must_use]
    pub(crate) fn has_streams(&self) -> bool {
        self.homes.values().any(RegionalHome::has_streams)
    }

    /// Whether an outbox still has a mutation that it had in an earlier state.
    #[must_use]
    pub(crate) fn has_outbox_of(&self, earlier: &Self) -> bool {
        earlier.homes.iter().any(|(name, then)| self.home(name).has_outbox_of(then))
    }

    /// The number of the next cluster key.
    #[must_use]
    pub(crate) fn next_cluster_key(&self) -> u32 {
        self.cluster_keys.first().map_or(1, |key| key.id.saturating_add(1))
    }

    /// A home of the regional log, for changes.
    pub(super) fn home_mut(&mut self, name: &HomeId) -> &mut RegionalHome {
        Arc::make_mut(&mut self.homes).entry(name.clone()).or_default()
    }

    /// Adds the new cluster key in front, keeps the one before it, and drops older ones.
    pub(super) fn rotate_cluster_key(&mut self, key_id: u32, secret: &[u8; 32]) {
        if self.cluster_keys.iter().all(|key| key.id < key_id) {
            let current = ClusterKey { id: key_id, secret: *secret, created_at: self.log_time };
            self.cluster_keys = [current].into_iter().chain(self.cluster_keys.first().cloned()).collect();
        }
    }

    /// Records the current voters of a single-region cluster as the founders of the global groups, once and for all.
    /// Does nothing while the voters change. Proposed when another region is to be added.
    pub(super) fn set_founders(&mut self) {
        let members = self.membership.as_ref().and_then(|stored| stored.membership.as_ref());
        let Some(pb::Membership { configs, nodes }) = members else { return };
        // A cluster that began with several regions has no cluster key in its regional log.
        let is_due = self.founders.is_empty() && !self.cluster_keys.is_empty();
        if let ([voters], true) = (configs.as_slice(), is_due) {
            self.founders = nodes.iter().filter(|node| voters.node_ids.contains(&node.node_id)).cloned().collect();
        }
    }

    /// Appends the bytes of the stored message [`pb::GroupState`], without a copy of its large parts.
    pub(super) fn encode_to(&self, to: &mut Vec<u8>) {
        to.push(FORMAT);
        if let Some(applied) = &self.applied {
            wire::message(to, 1, applied);
        }
        if let Some(membership) = &self.membership {
            wire::message(to, 2, membership.as_ref());
        }
        wire::number(to, 3, self.log_time.unix_ms());
        wire::number(to, 4, self.clock_held.into());
        for (name, home) in self.homes.iter() {
            wire::message(to, 5, &home.to_message(name));
        }
        for key in self.cluster_keys.iter() {
            let (secret, made_unix_ms) = (Bytes::copy_from_slice(&key.secret), key.created_at.unix_ms());
            wire::message(to, 6, &pb::ClusterKey { key_id: key.id, secret, made_unix_ms });
        }
        wire::number(to, 7, self.accepted_clock_unix_ms);
        wire::number(to, 8, self.next_audit);
        // The usage of keys is counted, since it is when the state is loaded.
        wire::number(to, 9, 1);
        for node in self.founders.iter() {
            wire::message(to, 10, node);
        }
        // Likewise the index of unfinished keys.
        wire::number(to, 11, 1);
        wire::number(to, 12, self.vote_floor);
        for jump in &self.clock_jumps.0 {
            wire::message(to, 13, jump);
        }
        wire::number(to, 14, self.clock_lead_ms);
        for start in self.term_starts.0.iter() {
            wire::message(to, 15, start);
        }
    }

    /// Reads the stored message, which has neither the cluster configuration nor the homes of a global group.
    pub(super) fn from_message(message: pb::GroupState) -> Result<Self, CodecError> {
        Ok(Self {
            applied: message.applied,
            membership: message.membership.map(Arc::new),
            log_time: LogTime::from_unix_ms(message.log_time_unix_ms),
            clock_held: message.clock_held,
            clock_lead_ms: message.clock_lead_ms,
            accepted_clock_unix_ms: message.accepted_clock_unix_ms,
            homes: Arc::new(message.homes.iter().map(RegionalHome::from_message).collect::<Result<_, _>>()?),
            cluster_keys: message.cluster_keys.iter().map(cluster_key_from).collect::<Result<_, _>>()?,
            founders: message.spanning.into(),
            next_audit: message.next_audit,
            vote_floor: message.vote_floor,
            clock_jumps: ClockJumps(message.clock_jumps),
            term_starts: TermStarts(message.term_starts.into()),
            ..Self::default()
        })
    }
}

fn cluster_key_from(key: &pb::ClusterKey) -> Result<ClusterKey, CodecError> {
    let secret = key.secret.as_ref().try_into();
    let secret = secret.map_err(|_| CodecError::Field { what: "a cluster key", field: "secret" })?;
    Ok(ClusterKey { id: key.key_id, secret, created_at: LogTime::from_unix_ms(key.made_unix_ms) })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::base::ids::Epoch;
    use crate::base::ids::RegionName;
    use crate::storage::codec;

    #[test]
    fn a_home_keeps_the_time_of_its_last_renewal() {
        let (mut state, eu) = (GroupState::default(), RegionName::parse("eu").unwrap());
        let at = |seconds| Monotonic::at(Duration::from_secs(seconds));
        let mut put = |home: &Home, seconds| {
            state.put_global_home(eu.home(), home.clone(), at(seconds));
            state.renewals.get(&eu.home()).copied()
        };
        let mut home = Home {
            epoch: Epoch(1),
            acting: eu.clone(),
            incarnation: 0,
            lost: None,
            renewal: 7,
            renewed_in: Some(Epoch(1)),
            lease_ms: 10_000,
            ended: Vec::new(),
            global_since: None,
            horizon_ms: None,
            order: vec![eu.clone()],
            incarnations: BTreeMap::new(),
            voting: None,
        };
        assert_eq!(put(&home, 1), Some(at(1)));
        home.order.push(RegionName::parse("us").unwrap());
        assert_eq!(put(&home, 2), Some(at(1)), "the renewal is the same");
        home.renewal = 8;
        assert_eq!(put(&home, 3), Some(at(3)));
        home.epoch = Epoch(2);
        assert_eq!(put(&home, 4), Some(at(4)), "a new epoch begins");
    }

    /// A message with every field.
    fn full_message() -> pb::GroupState {
        let applied = Some(pb::LogId { term: 2, node_id: 1, index: 300 });
        let address = |node_id| pb::NodeAddress {
            node_id,
            address: "10.0.0.1:7401".to_owned(),
            api: "10.0.0.1:7400".to_owned(),
            disk: "a-disk".to_owned(),
            region: "eu".to_owned(),
        };
        let nodes = vec![address(1), address(2), address(3)];
        let voters = pb::VoterSet { node_ids: vec![1, 2, 3] };
        let stream = |epoch, next, sealed| {
            let chain = vec![u8::try_from(epoch).unwrap(); 32].into();
            pb::WrittenStream { epoch, next, sealed, chain, first: 3 }
        };
        let alone = pb::Home {
            name: "ap".to_owned(),
            open_epoch: 2,
            incarnation: 1,
            next_position: 7,
            hides_until_unix_ms: 1_000,
            ..pb::Home::default()
        };
        let replicated = pb::Home {
            name: "eu".to_owned(),
            open_epoch: 5,
            incarnation: 4,
            next_position: 1_000,
            streams: vec![stream(0, 9, false), stream(3, 8, true), stream(5, 1_000, false)],
            last_epoch: 5,
            alone_epoch: 2,
            registrations_ended_below: 30,
            next_registration: 33,
            ..pb::Home::default()
        };
        let restored = pb::Home { name: "us".to_owned(), incarnation: 2, unconfirmed: true, ..pb::Home::default() };
        let key = |key_id| pb::ClusterKey { key_id, secret: vec![7; 32].into(), made_unix_ms: 900 };
        pb::GroupState {
            applied,
            membership: Some(pb::StoredMembership {
                log_id: applied,
                membership: Some(pb::Membership { configs: vec![voters], nodes: nodes.clone() }),
            }),
            log_time_unix_ms: 1_766_000_000_000,
            clock_held: true,
            homes: vec![alone, replicated, restored],
            cluster_keys: vec![key(2), key(1)],
            accepted_clock_unix_ms: 1_766_000_000_001,
            next_audit: 12,
            usage_counted: true,
            spanning: nodes,
            unfinished_indexed: true,
            vote_floor: 70,
            clock_jumps: vec![pb::ClockJump { skipped_ms: 8, last_deadline_unix_ms: 9 }],
            clock_lead_ms: 7_200_000,
            term_starts: vec![pb::TermStart { term: 3, index: 5, clock_unix_ms: 900 }],
        }
    }

    #[test]
    fn the_stored_bytes_are_those_of_the_message() {
        for message in [
            full_message(),
            pb::GroupState { usage_counted: true, unfinished_indexed: true, ..pb::GroupState::default() },
        ] {
            let mut bytes = Vec::new();
            GroupState::from_message(message.clone()).unwrap().encode_to(&mut bytes);
            assert_eq!(bytes, codec::encode_message(&message));
        }
    }

    #[test]
    fn damaged_homes_are_refused() {
        let mut message = full_message();
        message.homes[0].name = "Not a name".to_owned();
        assert!(GroupState::from_message(message).is_err());
        let mut message = full_message();
        message.homes[1].streams[0].chain = vec![1; 31].into();
        assert!(GroupState::from_message(message).is_err());
    }
}
