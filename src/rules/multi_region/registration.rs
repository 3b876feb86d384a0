//! Registration: a majority of the regions binds an untagged key to a home before each grant (R18, R19).
//!
//! A random key does not show when it was made, so after a failover it may be in the lost region's unreplicated tail.
//! If every grant leaves a vote in a majority before it is returned, any other majority has one of these votes. A key
//! without one is new, whichever region is lost.
//!
//! This file decides what a region knows of a key and how it votes. `vote_table` has the stored votes, `electorate` the
//! majorities, and `poll` what the requester makes of the answers.

use std::collections::BTreeMap;

use crate::base::ids::{Epoch, HomeId};
use crate::rules::multi_region::merge::MergedRecord;
use crate::rules::multi_region::state::Home;
use crate::rules::reservation::presume::Intent;

/// The request of an acting region to grant a key once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registration {
    /// The home that the key is to have.
    pub home: HomeId,
    /// The epoch of the grant.
    pub epoch: Epoch,
    /// Its number, from 1. Numbers grow within the epoch.
    pub number: u64,
}

impl Registration {
    /// Whether both are of one epoch of one home.
    #[must_use]
    pub fn is_beside(&self, other: &Self) -> bool {
        self.epoch == other.epoch && self.home == other.home
    }

    fn origin(&self) -> Origin {
        Origin { home: self.home.clone(), key_epoch: self.epoch }
    }
}

/// A region's vote for a registration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vote {
    /// The registration.
    pub registration: Registration,
    /// The number with which the vote began. It stands for the later registrations of its epoch too.
    pub first: u64,
    /// It is the region's own, and has granted nothing. A grant needs this vote, so the region may take it back.
    pub is_revocable: bool,
    /// What its registrations were for (R22). `None` before version 13 of the cluster.
    pub intent: Option<Intent>,
}

/// Where a key may have been granted: what a tagged key says of itself.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// The home.
    pub home: HomeId,
    /// The first epoch that may have granted the key.
    pub key_epoch: Epoch,
}

/// What a region is asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoteRequest {
    /// The home that the key is to have.
    pub home: HomeId,
    /// The epoch in which the requester acts for it.
    pub epoch: Epoch,
    /// Whether the region is to vote, or only to answer.
    pub purpose: Purpose,
    /// The requester has a reason to stay in that home, so the vote of a lost epoch must not send it to another.
    pub insists: bool,
    /// What the requester is about to grant.
    pub intent: Option<Intent>,
}

/// Why a region is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The requester wants to grant the key. A region that agrees stores its vote.
    Register {
        /// The number of the registration.
        number: u64,
    },
    /// The requester grants nothing. The region says how it would vote, and stores nothing.
    Inquire,
}

impl VoteRequest {
    /// The vote that a region stores if it agrees. `is_own`: the region is the requester. `None` for an inquiry.
    #[must_use]
    pub fn vote(&self, is_own: bool) -> Option<Vote> {
        let Purpose::Register { number } = self.purpose else { return None };
        let registration = Registration { home: self.home.clone(), epoch: self.epoch, number };
        Some(Vote { registration, first: number, is_revocable: is_own, intent: self.intent.clone() })
    }
}

/// What a region that agrees knows of the key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Agreement {
    /// The first epoch of the requested home that may have granted it.
    pub key_epoch: Option<Epoch>,
    /// Another home may have granted it, in a lost epoch or an earlier life: the grant has to be flagged (R21).
    pub is_flagged: bool,
}

/// A region's answer. Refusals are ordered by how likely the key is found where they point.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ballot {
    /// The region agrees.
    Yes(Agreement),
    /// The key may have been granted in another home, or in a later epoch.
    Taken(Origin),
    /// The region registers the key itself, and goes first.
    Rival(Origin),
    /// The region's replica shows the registration as ended. The request is late, or its sender uses numbers again.
    Ended,
}

/// The number below which all registrations of an epoch have ended, as a replica with these homes shows it. Their
/// grants are in the merged records then, so their votes are no longer needed.
#[must_use]
pub fn ended_below(homes: &BTreeMap<HomeId, Home>, home: &HomeId, epoch: Epoch) -> u64 {
    match homes.get(home) {
        Some(home) if home.is_settled(epoch) => u64::MAX,
        Some(home) => home.voting_in(epoch).map_or(0, |voting| voting.ended_below),
        None => 0,
    }
}

/// Whether a replica with these homes shows an epoch as lost.
#[must_use]
pub(crate) fn is_lost(homes: &BTreeMap<HomeId, Home>, home: &HomeId, epoch: Epoch) -> bool {
    homes.get(home).and_then(|home| home.owner(epoch)).is_some_and(|owner| owner.lost.is_some())
}

/// What the merged record of a key says to a voter. The default stands for a key without a record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MergedTrace {
    /// The home and epoch of its first grant in an epoch.
    pub origin: Option<Origin>,
    /// A grant of another home may have been executed (R21).
    pub may_have_run_elsewhere: bool,
}

impl MergedTrace {
    /// The trace of a record, or of none.
    #[must_use]
    pub fn of(record: Option<&MergedRecord>) -> Self {
        Self {
            origin: record.and_then(MergedRecord::origin),
            may_have_run_elsewhere: record.is_some_and(MergedRecord::may_have_run_in_other_home),
        }
    }
}

/// What a region has read about a key, in this order. So a vote is either live, or its grant is in the merged record.
///
/// The regional record is no part of it: the region's own vote stands for a grant until that is merged.
#[derive(Clone, Copy, Debug)]
pub struct KeyKnowledge<'a> {
    /// Its votes on the key.
    pub votes: &'a [Vote],
    /// The homes in its replica of the global group.
    pub homes: &'a BTreeMap<HomeId, Home>,
    /// The merged record.
    pub merged: &'a MergedTrace,
}

impl KeyKnowledge<'_> {
    /// The votes whose registration may still grant the key, or has without the replica showing it.
    pub fn live_votes(&self) -> impl Iterator<Item = &Vote> {
        self.votes.iter().filter(|vote| {
            let Registration { home, epoch, number } = &vote.registration;
            *number >= ended_below(self.homes, home, *epoch)
        })
    }

    /// The votes that a region sends with its `Yes`: those for grants that the requester may have to presume (R22).
    #[must_use]
    pub fn earlier_votes(&self, asked: &VoteRequest) -> Vec<Vote> {
        let is_other = |voted: &Registration| voted.home != asked.home || voted.epoch != asked.epoch;
        self.live_votes().filter(|vote| !vote.is_revocable && is_other(&vote.registration)).cloned().collect()
    }

    /// Every trace of a grant, with whether it is a vote of a lost epoch: the merged record first, then the votes.
    pub(super) fn traces(&self) -> impl Iterator<Item = (Origin, bool)> {
        let is_lost = |voted: &Registration| is_lost(self.homes, &voted.home, voted.epoch);
        let votes = self.live_votes().filter(|vote| !vote.is_revocable);
        let votes = votes.map(move |vote| (vote.registration.origin(), is_lost(&vote.registration)));
        self.merged.origin.clone().map(|origin| (origin, false)).into_iter().chain(votes)
    }

    /// Where a home may have granted the key, as far as this region knows. `None` if nothing names the home. A vote may
    /// be of a registration that has failed.
    #[must_use]
    pub(crate) fn origin_in(&self, home: &HomeId) -> Option<Origin> {
        self.traces().map(|(origin, _)| origin).filter(|origin| origin.home == *home).min()
    }

    /// The vote on a registration, of this region or another. `is_running`: whether this region still works on one of
    /// its own. The first that applies:
    ///
    /// 1. The key may have been granted in another home: `Taken`. The vote of a lost epoch never ends, and may be of a
    ///    registration that lost against the requested home. So it only flags the grant if that home has a trace too,
    ///    or if the requester insists.
    /// 2. The home has a later epoch: `Taken`. That epoch may have found the key new, so this one must not grant it.
    /// 3. The registration has ended: `Ended`. The vote would not be live, so a grant under it would leave no trace.
    /// 4. This region registers the key for a home whose name sorts first: `Rival`. Otherwise it gives way, so that of
    ///    registrations that begin together one gets a majority.
    /// 5. `Yes`.
    #[must_use]
    pub fn ballot(&self, asked: &VoteRequest, is_running: impl Fn(&Registration) -> bool) -> Ballot {
        let known = self.origin_in(&asked.home);
        let other = self.traces().filter(|(origin, _)| origin.home != asked.home).min_by_key(|(_, is_lost)| *is_lost);
        let is_flagged = match other {
            Some((_, true)) if asked.insists || known.is_some() => true,
            Some((other, _)) => return Ballot::Taken(other),
            None => self.merged.may_have_run_elsewhere,
        };
        let voted = self.live_votes().map(|vote| &vote.registration).filter(|voted| voted.home == asked.home);
        let latest = voted.map(|voted| voted.epoch).chain(self.homes.get(&asked.home).map(|home| home.epoch)).max();
        if let Some(key_epoch) = latest.filter(|latest| *latest > asked.epoch) {
            return Ballot::Taken(Origin { home: asked.home.clone(), key_epoch });
        }
        let yes = Ballot::Yes(Agreement { key_epoch: known.map(|known| known.key_epoch), is_flagged });
        let Purpose::Register { number } = asked.purpose else { return yes };
        if number < ended_below(self.homes, &asked.home, asked.epoch) {
            return Ballot::Ended;
        }
        let mut own = self.live_votes().filter(|vote| vote.is_revocable).map(|vote| &vote.registration);
        own.find(|own| own.home < asked.home && is_running(own)).map_or(yes, |own| Ballot::Rival(own.origin()))
    }
}
