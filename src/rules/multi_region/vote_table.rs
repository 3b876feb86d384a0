//! The votes of a region in one partition, and the commands of the regional log that change them (R19).
//!
//! Apply never reads the replica of the global group (R7). The leader decides how to vote, and the entry names what it
//! has read: the key's votes, and the position of its replica.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crate::base::ids::{Epoch, FencingToken, HomeId, RecordKey};
use crate::rules::multi_region::registration::{Registration, Vote};
use crate::rules::reservation::presume::Intent;

/// Keys with some of their votes, in ascending order.
pub(crate) type VotePage = Vec<(RecordKey, Vec<Vote>)>;

/// A command of the regional log that belongs to registration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegistrationCommand {
    /// Votes on a key.
    Vote(CastVote),
    /// Ends the registrations of the open epoch below this number, and says so in its stream.
    End(Registration),
    /// Removes the votes of registrations that have ended.
    DropVotes(DropVotes),
    /// Removes the regional record of a key that belongs to another home now (R21).
    Discard {
        /// The key.
        key: RecordKey,
        /// The last token of the record that the leader read.
        last: FencingToken,
        /// The position of that record's last change.
        position: u64,
        /// The position of the leader's replica of the global group.
        read_at: u64,
    },
}

/// A vote, with what the leader read before it decided.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CastVote {
    /// The key.
    pub key: RecordKey,
    /// The vote. It is revocable if it is the region's own.
    pub vote: Vote,
    /// The votes that the key had.
    pub expected: Vec<Vote>,
    /// The position of the leader's replica of the global group.
    pub read_at: u64,
}

/// The registrations that have ended, as a replica of the global group showed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DropVotes {
    /// For each epoch, the first registration that has not ended.
    pub below: Vec<Registration>,
    /// The position of that replica.
    pub read_at: u64,
}

/// All votes of a region in one partition. A vote is needed for about a second, so there are few.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VoteTable {
    /// For each key one vote per home and epoch.
    votes: BTreeMap<RecordKey, Vec<Vote>>,
    /// The position of the global log up to which merged records replace dropped votes and discarded records. A replica
    /// before it may have neither.
    floor: u64,
}

impl VoteTable {
    /// The table with these stored votes.
    #[must_use]
    pub fn new(votes: impl IntoIterator<Item = (RecordKey, Vec<Vote>)>, floor: u64) -> Self {
        Self { votes: votes.into_iter().collect(), floor }
    }

    /// The votes on a key.
    #[must_use]
    pub fn of(&self, key: &RecordKey) -> &[Vote] {
        self.votes.get(key).map_or(&[], Vec::as_slice)
    }

    /// The first `limit` keys after `after` that have a vote for one of these epochs.
    #[must_use]
    pub(crate) fn page(&self, epochs: &[(HomeId, Epoch)], after: Option<&RecordKey>, limit: usize) -> VotePage {
        let is_wanted = |vote: &&Vote| {
            epochs.iter().any(|(home, epoch)| *home == vote.registration.home && *epoch == vote.registration.epoch)
        };
        let keys = self.votes.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let keys = keys.filter(|(_, votes)| votes.iter().any(|vote| is_wanted(&vote))).take(limit);
        keys.map(|(key, votes)| (key.clone(), votes.iter().filter(is_wanted).cloned().collect())).collect()
    }

    /// The position of the global log from which on a replica and these votes together know every grant.
    #[must_use]
    pub const fn floor(&self) -> u64 {
        self.floor
    }

    /// The number of keys with a vote.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.votes.len()
    }

    /// Adds a vote, and revokes the region's own of another home or epoch. Returns `false`, and changes nothing, if the
    /// leader decided from an outdated replica, or if a vote has changed that its ballot depends on.
    #[must_use]
    pub fn cast(&mut self, cast: &CastVote) -> bool {
        let new = &cast.vote.registration;
        let is_unchanged = deciding_votes(self.of(&cast.key), new).eq(deciding_votes(&cast.expected, new));
        if cast.read_at < self.floor || !is_unchanged {
            return false;
        }
        let votes = self.votes.entry(cast.key.clone()).or_default();
        votes.retain(|vote| !vote.is_revocable || vote.registration.is_beside(new));
        match votes.iter_mut().find(|vote| vote.registration.is_beside(new)) {
            Some(vote) => {
                vote.registration.number = vote.registration.number.max(new.number);
                vote.is_revocable &= cast.vote.is_revocable;
                vote.intent = vote.intent.take().into_iter().chain(cast.vote.intent.clone()).reduce(Intent::join);
            }
            None => votes.push(cast.vote.clone()),
        }
        true
    }

    /// Uses the region's own vote for a grant, after which it cannot be revoked. Returns `false` if it is gone.
    #[must_use]
    pub fn redeem(&mut self, key: &RecordKey, own: &Registration) -> bool {
        // A registration from before the vote began was revoked, and another home may have granted the key since. The
        // vote cannot begin below it: the leader numbers a registration after the read that `cast` compares (R18).
        let covers = |vote: &&mut Vote| {
            vote.registration.is_beside(own) && (vote.first..=vote.registration.number).contains(&own.number)
        };
        let vote = self.votes.get_mut(key).and_then(|votes| votes.iter_mut().find(covers));
        vote.map(|vote| vote.is_revocable = false).is_some()
    }

    /// The command that drops the votes which have ended by `ended_below`, if there are any.
    #[must_use]
    pub fn to_drop(&self, ended_below: impl Fn(&HomeId, Epoch) -> u64, read_at: u64) -> Option<DropVotes> {
        let all = self.votes.values().flatten().map(|vote| &vote.registration);
        let ended = all.filter(|voted| voted.number < ended_below(&voted.home, voted.epoch));
        let epochs: BTreeSet<_> = ended.map(|voted| (&voted.home, voted.epoch)).collect();
        let bound = |(home, epoch): (&HomeId, Epoch)| Registration {
            home: home.clone(),
            epoch,
            number: ended_below(home, epoch),
        };
        (!epochs.is_empty()).then(|| DropVotes { below: epochs.into_iter().map(bound).collect(), read_at })
    }

    /// Raises the floor, and returns it.
    pub fn raise_floor(&mut self, read_at: u64) -> u64 {
        self.floor = self.floor.max(read_at);
        self.floor
    }

    /// Removes votes, and raises the floor. Calls `changed` for each key that loses one, with those that it keeps.
    pub fn drop_votes(&mut self, drop: &DropVotes, mut changed: impl FnMut(&RecordKey, &[Vote])) {
        self.raise_floor(drop.read_at);
        let has_ended =
            |voted: &Registration| drop.below.iter().any(|below| voted.is_beside(below) && voted.number < below.number);
        self.votes.retain(|key, votes| {
            let before = votes.len();
            votes.retain(|vote| !has_ended(&vote.registration));
            if votes.len() < before {
                changed(key, votes);
            }
            !votes.is_empty()
        });
    }
}

/// The votes that must be as the leader read them, for its `Yes` to a registration to hold. The vote of the same epoch
/// matters only if it was dropped since, which the floor shows, and a revocable one that gives way never does. Every
/// concurrent call on the key changes these two: if they counted, only one call would get its vote in each log entry.
fn deciding_votes<'a>(votes: &'a [Vote], asked: &'a Registration) -> impl Iterator<Item = &'a Vote> {
    votes.iter().filter(|vote| {
        let gives_way = vote.is_revocable && vote.registration.home > asked.home;
        !gives_way && !vote.registration.is_beside(asked)
    })
}
