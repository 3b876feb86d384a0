//! What a requester makes of the ballots of the regions: whether it may grant the key, and else where the call goes
//! (R18). `registration` decides each ballot.

use std::collections::BTreeSet;

use crate::base::ids::{HomeId, RegionName};
use crate::rules::multi_region::electorate::Majority;
use crate::rules::multi_region::placement::{KeyPast, may_follow_lost};
use crate::rules::multi_region::registration::{
    Agreement, Ballot, KeyKnowledge, Origin, Purpose, Vote, VoteRequest, is_lost,
};
use crate::rules::multi_region::state::EarlierEpochs;

/// The result of asking the regions once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VoteResult {
    /// A quorum has agreed, and knows this of the key.
    Won(Agreement),
    /// The key may be in another home, and the call goes there.
    Elsewhere(Origin),
    /// A region refuses for the vote of a lost epoch. The call asks again, and insists on its home.
    Insist,
    /// The key's votes changed before the region's own was committed. No other region was asked.
    Outdated,
    /// A region knows a later epoch of the home.
    Superseded,
    /// The call has no quorum, and nowhere to go.
    Failed(VoteFailure),
}

/// Why a call gets no quorum.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VoteFailure {
    /// No region has refused, and too few have agreed.
    #[error("a new key needs the votes of a majority of the regions, and too few respond: retry")]
    TooFew,
    /// Regions that the quorum needs have the key in this other home.
    #[error("the votes of the regions on the key are split, and some have it in home {0}: retry")]
    Split(HomeId),
    /// A region shows the number of the registration as ended.
    #[error(
        "the key's registration has a number that has already ended: retry, and if that lasts, check whether the \
         acting region runs on an older copy of its data"
    )]
    Ended,
}

impl VoteResult {
    /// Adds what the voters have said to the past of the key.
    pub fn add_to(&self, past: &mut KeyPast) {
        match self {
            Self::Won(Agreement { key_epoch, is_flagged }) => {
                past.key_epoch = past.key_epoch.into_iter().chain(*key_epoch).min();
                if *is_flagged {
                    past.hidden = past.hidden.max(EarlierEpochs::Lost);
                }
            }
            Self::Insist => past.has_lost_vote = true,
            Self::Failed(_) => past.hidden = EarlierEpochs::Unsettled,
            Self::Elsewhere(_) | Self::Outdated | Self::Superseded => {}
        }
    }
}

/// The answers of the regions so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The regions that have agreed.
    pub agreed: BTreeSet<RegionName>,
    /// The votes that they have for other epochs (R22).
    pub earlier_votes: Vec<Vote>,
    /// What they know of the key, taken together.
    known: Agreement,
    /// The refusal that says best where the key is.
    refusal: Option<Ballot>,
    /// A region shows the registration as ended. The votes of the others end as soon as they show that too.
    has_ended: bool,
}

impl Tally {
    /// Counts a region's answer.
    pub fn count(&mut self, region: &RegionName, ballot: Ballot) {
        match ballot {
            Ballot::Yes(Agreement { key_epoch, is_flagged }) => {
                self.agreed.insert(region.clone());
                self.known.key_epoch = self.known.key_epoch.into_iter().chain(key_epoch).min();
                self.known.is_flagged |= is_flagged;
            }
            Ballot::Taken(_) | Ballot::Rival(_) => self.refusal = self.refusal.take().into_iter().chain([ballot]).min(),
            Ballot::Ended => self.has_ended = true,
        }
    }

    /// Where the regions that have refused point.
    #[must_use]
    pub const fn elsewhere(&self) -> Option<&Origin> {
        match &self.refusal {
            Some(Ballot::Taken(origin) | Ballot::Rival(origin)) => Some(origin),
            Some(Ballot::Yes(_) | Ballot::Ended) | None => None,
        }
    }

    /// The result for the requester `me`. `majority` is that of the regions that have agreed.
    ///
    /// A call follows a refusal, unless that cannot help. A region that has voted for this registration refuses every
    /// other home until the registration has ended, and sends calls back here. If each retry left such a vote and then
    /// went elsewhere, no retry would succeed. So a call with the vote of another region stays in its home:
    ///
    /// * if it has a quorum for a flagged grant;
    /// * if the refusal is for a lost epoch, whose vote yields to a requester that insists;
    /// * if the refusal is for an epoch in which this region acts. That registration has granted nothing, or this
    ///   region would have refused too. Its votes end unless the call renews them.
    ///
    /// A call also stays if the merged record names its home, since the refusal then is for a failed registration.
    #[must_use]
    pub fn result(
        &self,
        majority: Majority,
        me: &RegionName,
        asked: &VoteRequest,
        known: &KeyKnowledge<'_>,
    ) -> VoteResult {
        if self.has_ended {
            return VoteResult::Failed(VoteFailure::Ended);
        }
        let flagged = match majority {
            Majority::Full => return VoteResult::Won(self.known),
            Majority::ExceptLost => Some(VoteResult::Won(Agreement { is_flagged: true, ..self.known })),
            Majority::Missing => None,
        };
        let Some(named) = self.elsewhere() else { return flagged.unwrap_or(VoteResult::Failed(VoteFailure::TooFew)) };
        if named.home == asked.home {
            return VoteResult::Superseded;
        }
        let has_left_votes = asked.purpose != Purpose::Inquire && self.agreed.iter().any(|region| region != me);
        let would_yield = !asked.insists && is_lost(known.homes, &named.home, named.key_epoch);
        let is_own =
            known.homes.get(&named.home).is_some_and(|home| home.acting == *me && home.epoch == named.key_epoch);
        let is_merged_here = known.merged.origin.as_ref().is_some_and(|merged| merged.home == asked.home);
        let stays = is_merged_here
            || (has_left_votes && (flagged.is_some() || would_yield || is_own))
            || (would_yield && !may_follow_lost(me, known.homes, &named.home));
        match flagged {
            _ if !stays => VoteResult::Elsewhere(named.clone()),
            Some(won) => won,
            None if would_yield => VoteResult::Insist,
            None => VoteResult::Failed(VoteFailure::Split(named.home.clone())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::base::ids::Epoch;
    use crate::rules::multi_region::registration::MergedTrace;

    #[test]
    fn a_majority_does_not_outvote_the_end_of_a_registration() {
        let [ap, eu, us] = ["ap", "eu", "us"].map(|name| RegionName::parse(name).unwrap());
        let mut tally = Tally::default();
        tally.count(&eu, Ballot::Yes(Agreement::default()));
        tally.count(&ap, Ballot::Ended);
        tally.count(&us, Ballot::Yes(Agreement::default()));
        let purpose = Purpose::Register { number: 1 };
        let asked = VoteRequest { home: eu.home(), epoch: Epoch::FIRST, purpose, insists: false, intent: None };
        let known = KeyKnowledge { votes: &[], homes: &BTreeMap::new(), merged: &MergedTrace::default() };
        assert_eq!(tally.result(Majority::Full, &eu, &asked, &known), VoteResult::Failed(VoteFailure::Ended));
    }
}
