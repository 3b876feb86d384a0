//! Which regions vote on registrations, how many of them have to agree, and from which epoch on a key is registered
//! (R20).
//!
//! Each epoch names its voters, so they change only with a planned takeover. Homes change one after another, and a
//! registration meanwhile needs a majority of every set that is in use.

use std::collections::BTreeSet;

use crate::base::ids::RegionName;
use crate::base::limits;
use crate::rules::multi_region::state::{EarlierEpochs, Home};

/// The terms under which an epoch registers keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Electorate {
    /// The last switch to registration that the epoch follows, as the cluster configuration counts them.
    pub revision: u32,
    /// The regions that vote.
    pub voters: BTreeSet<RegionName>,
}

/// The registrations of an epoch, as the global group knows them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voting {
    /// Who votes.
    pub electorate: Electorate,
    /// All registrations with a lower number have ended, and their grants are merged.
    pub ended_below: u64,
}

impl From<Electorate> for Voting {
    fn from(electorate: Electorate) -> Self {
        Self { electorate, ended_below: 0 }
    }
}

/// The electorate for a home's next epoch, if it differs from the `current` one. `revision` is that of the cluster
/// configuration, and `voters` are the regions that vote in the global group.
///
/// There is none while no majority would remain after the loss of a region: a round trip would then buy nothing.
#[must_use]
pub(crate) fn next_electorate(
    current: Option<&Voting>,
    revision: u32,
    voters: BTreeSet<RegionName>,
) -> Option<Electorate> {
    let current = current.map(|voting| &voting.electorate);
    let is_behind = current.is_some_and(|current| revision < current.revision);
    let next = Electorate { revision, voters };
    let is_due = revision > 0 && !is_behind && next.voters.len() >= limits::MIN_VOTING_REGIONS;
    (is_due && current != Some(&next)).then_some(next)
}

/// How an untagged key gets its home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyMode {
    /// From its tenant or its hash.
    Fixed,
    /// By registration. The value says what epochs from before the switch may hide: they granted it without votes.
    Registered(EarlierEpochs),
    /// The home follows a switch that this node has not applied. It may be that of the key's tenant.
    Unknown,
}

/// The mode of an untagged key whose fixed home is, or was, `fixed`. `since` is the revision that switched its tenant,
/// and `revision` the latest that this node has applied.
///
/// The fixed home decides, since only it can have granted the key without votes. It gets a revision by a planned
/// takeover, so a replica that shows the revision has all such grants, except those of lost epochs.
#[must_use]
pub fn key_mode(fixed: &Home, since: Option<u32>, revision: u32) -> KeyMode {
    let revision_of = |voting: &Option<Voting>| voting.as_ref().map_or(0, |voting| voting.electorate.revision);
    match since {
        Some(since) if since <= revision_of(&fixed.voting) => {
            let mut before = fixed.ended.iter().filter(|ended| revision_of(&ended.voting) < since);
            let is_hidden = before.any(|ended| !fixed.is_wholly_global(ended.epoch));
            KeyMode::Registered(if is_hidden { EarlierEpochs::Lost } else { EarlierEpochs::Settled })
        }
        None if revision < revision_of(&fixed.voting) => KeyMode::Unknown,
        Some(_) | None => KeyMode::Fixed,
    }
}

/// The sets of voters of which a registration needs a majority each.
///
/// These are the voters of every epoch, in any home, whose grants may be missing in the requester's replica. Of two
/// such epochs the later one sees the earlier, so both ask a majority of the earlier one's voters, and one region has
/// voted in both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quorum<'a> {
    required: BTreeSet<&'a BTreeSet<RegionName>>,
    /// Those of lost epochs. Their majority may be gone for good, so without it a grant is flagged, not refused.
    of_lost: BTreeSet<&'a BTreeSet<RegionName>>,
}

/// How far the regions that have agreed satisfy a [`Quorum`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Majority {
    /// They are a majority of every set of voters, so one of them knows of each grant.
    Full,
    /// They lack only the majority of a lost epoch, which may therefore hide a grant.
    ExceptLost,
    /// They are too few for a grant.
    Missing,
}

impl<'a> Quorum<'a> {
    /// The quorum by the homes of a partition.
    #[must_use]
    pub fn new(homes: impl IntoIterator<Item = &'a Home>) -> Self {
        let mut quorum = Self::default();
        for home in homes {
            let ended = home.ended.iter().map(|ended| (&ended.voting, ended.lost.is_some()));
            for (voting, is_lost) in ended.chain([(&home.voting, home.lost.is_some())]) {
                let sets = if is_lost { &mut quorum.of_lost } else { &mut quorum.required };
                sets.extend(voting.as_ref().map(|voting| &voting.electorate.voters));
            }
        }
        quorum
    }

    /// The regions to ask.
    #[must_use]
    pub fn voters(&self) -> BTreeSet<&'a RegionName> {
        self.required.iter().chain(&self.of_lost).copied().flatten().collect()
    }

    /// Of which sets of voters these regions are a majority.
    #[must_use]
    pub fn majority(&self, agreed: &BTreeSet<RegionName>) -> Majority {
        let has_majority = |voters: &&BTreeSet<RegionName>| voters.intersection(agreed).count() > voters.len() / 2;
        match (self.required.iter().all(has_majority), self.of_lost.iter().all(has_majority)) {
            (true, true) => Majority::Full,
            (true, false) => Majority::ExceptLost,
            (false, _) => Majority::Missing,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_epoch_begins_for_a_switch_or_other_voters_once_three_regions_vote() {
        let voters =
            |names: &str| names.split(' ').map(|name| RegionName::parse(name).unwrap()).collect::<BTreeSet<_>>();
        let current = Voting::from(Electorate { revision: 2, voters: voters("ap eu us") });
        let is_due = |current, revision, names| next_electorate(current, revision, voters(names)).is_some();
        assert!(is_due(None, 1, "ap eu us"));
        assert!(!is_due(None, 0, "ap eu us") && !is_due(None, 1, "eu us"));
        assert!(is_due(Some(&current), 3, "ap eu us") && is_due(Some(&current), 2, "ap eu sa us"));
        assert!(!is_due(Some(&current), 2, "ap eu us"));
        assert!(!is_due(Some(&current), 1, "ap eu sa us"), "this node has not applied the last switch");
    }
}
