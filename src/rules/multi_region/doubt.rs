//! What the traces of an ended epoch mean for a key: whether it is in doubt, and which grant is presumed once the epoch
//! is lost (R22).
//!
//! A trace is a live vote of any region, or a merged grant without an outcome. A key without one may be in doubt too, if
//! it has a fixed home (R6), but no region knows its name.

use std::collections::BTreeMap;

use crate::base::ids::{Epoch, FencingToken, HomeId, RegionName};
use crate::base::time::LogTime;
use crate::rules::multi_region::attempt::ReplicatedAttempt;
use crate::rules::multi_region::merge::MergedRecord;
use crate::rules::multi_region::registration::{Vote, ended_below, is_lost};
use crate::rules::multi_region::state::{Home, UnsettledEpoch};
use crate::rules::reservation::presume::{Intent, Presume, accounts_for};
use crate::rules::reservation::record::OnLapse;

/// The votes of several regions on a key, and the homes, which are read after the votes and before the key's records.
#[derive(Clone, Copy, Debug)]
pub struct GatheredVotes<'a> {
    /// The votes, in any order.
    pub votes: &'a [Vote],
    /// The homes in this node's replica of the global group.
    pub homes: &'a BTreeMap<HomeId, Home>,
}

/// What the records of a key have of one home.
#[derive(Clone, Copy, Debug)]
pub struct KnownGrants<'a> {
    /// The home.
    pub home: &'a HomeId,
    /// The tokens of its grants.
    pub tokens: &'a [FencingToken],
    /// Whether the merged record belongs to it.
    pub is_merged: bool,
}

/// What the acting region does before it decides on a key without an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Precaution {
    /// Nothing: the records account for every vote.
    None,
    /// It records this grant.
    Presume(Presume),
    /// It treats the key as in doubt. Under `hold` a grant has to be presumed first, and this call cannot do that.
    Wait,
}

/// The grant that puts a key in doubt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GrantInDoubt {
    /// The key's home.
    pub home: HomeId,
    /// The region that may have made the grant.
    pub region: RegionName,
    /// Its token if it was replicated, else the presumed one of its epoch.
    pub token: FencingToken,
    /// What it is for. `None` if it was registered before version 13 of the cluster, and not replicated.
    pub intent: Option<Intent>,
    /// Whether its epoch is lost. The doubt then ends with the grant's lease.
    pub is_lost: bool,
}

impl<'a> GatheredVotes<'a> {
    /// The precaution in the home of `known`. The first that applies:
    ///
    /// 1. Lost epochs of the home have open votes: one grant is presumed for all of them.
    /// 2. Another open vote is for a grant under `hold`: the key waits. Its epoch is not lost yet, or the region that
    ///    acts for its home has not replicated the presumed grant yet.
    #[must_use]
    pub fn precaution(self, known: KnownGrants<'_>) -> Precaution {
        let is_lost_here = |vote: &&Vote| {
            vote.registration.home == *known.home && is_lost(self.homes, known.home, vote.registration.epoch)
        };
        let lost = self.open(known).filter(is_lost_here).filter(|vote| vote.intent.is_some());
        if let Some((epoch, Some(intent))) = join(lost) {
            return Precaution::Presume(Presume { epoch, intent, may_run: true });
        }
        let holds = |vote: &Vote| vote.intent.as_ref().is_some_and(|intent| intent.terms.on_lapse == OnLapse::Hold);
        if self.open(known).any(holds) { Precaution::Wait } else { Precaution::None }
    }

    /// The grant that puts a key in doubt, if there is one. `now` is log time.
    #[must_use]
    pub(crate) fn grant_in_doubt(self, merged: Option<&MergedRecord>, now: LogTime) -> Option<GrantInDoubt> {
        if merged.is_some_and(|merged| merged.answer().is_some()) {
            return None;
        }
        let origin = merged.and_then(MergedRecord::origin);
        let grants = merged.into_iter().flat_map(|merged| &merged.attempts).filter(|one| one.token.region.is_none());
        let tokens: Vec<_> = grants.clone().map(|grant| grant.token.fencing).collect();
        let in_home = |home: &HomeId| {
            let open = self.open(KnownGrants { home, tokens: &tokens, is_merged: true });
            let voted = join(open.filter(|vote| !self.is_spent(vote, now)));
            let is_open = |grant: &&ReplicatedAttempt| {
                let epoch = grant.token.fencing.epoch;
                let waits =
                    |ended: &UnsettledEpoch| grant.is_in_progress() || (ended.lost.is_none() && grant.may_have_run());
                self.ended(home, epoch).is_some_and(waits) && tokens.iter().all(|token| token.epoch <= epoch)
            };
            let replicated = grants.clone().rfind(is_open);
            let presumed = voted.as_ref().map(|(epoch, _)| FencingToken::presumed(*epoch));
            let token = presumed.max(replicated.map(|grant| grant.token.fencing))?;
            let granted = replicated.zip(merged).map(|(grant, merged)| Intent {
                fingerprint: grant.fingerprint.clone(),
                endpoint: grant.endpoint.clone(),
                terms: grant.terms,
                at: merged.changed_at,
            });
            let intent = voted.and_then(|(_, intent)| intent).into_iter().chain(granted).reduce(Intent::join);
            let ended = self.ended(home, token.epoch)?;
            let region = ended.region.clone();
            Some(GrantInDoubt { home: home.clone(), region, token, intent, is_lost: ended.lost.is_some() })
        };
        let homes = self.homes.keys().filter(|home| origin.as_ref().is_none_or(|origin| origin.home == **home));
        homes.filter_map(in_home).min_by_key(|grant| grant.is_lost)
    }

    /// The votes that may stand for a grant which the records do not account for. If the merged record belongs to the
    /// home, the vote of another is of a registration that has failed, or was taken into account before.
    fn open(self, known: KnownGrants<'_>) -> impl Iterator<Item = &'a Vote> {
        self.votes.iter().filter(move |vote| {
            let voted = &vote.registration;
            let is_live = !vote.is_revocable && voted.number >= ended_below(self.homes, &voted.home, voted.epoch);
            let is_accounted = || known.tokens.iter().any(|token| accounts_for(*token, voted.epoch));
            let is_global = self.homes.get(&voted.home).is_some_and(|home| home.is_wholly_global(voted.epoch));
            let is_open = match voted.home == *known.home {
                true => self.ended(known.home, voted.epoch).is_some() && !is_accounted(),
                false => !known.is_merged && !is_global,
            };
            is_live && is_open
        })
    }

    /// Whether a vote no longer lists its key. Without an intent no grant can be presumed, so nothing follows the loss.
    /// After the retention a record that accounted for the vote may have expired, so the lack of one says nothing. Under
    /// `hold` that counts only if there was time to presume a grant, whose record would have stayed.
    fn is_spent(self, vote: &Vote, now: LogTime) -> bool {
        let lost = self.ended(&vote.registration.home, vote.registration.epoch).and_then(|ended| ended.lost.as_ref());
        let Some(intent) = &vote.intent else { return lost.is_some() };
        let expiry = intent.at.plus_ms(intent.terms.retention_ms);
        expiry < now && (intent.terms.on_lapse == OnLapse::Regrant || lost.is_some_and(|lost| lost.at < expiry))
    }

    /// An epoch of a home, if it has ended and may hide grants.
    fn ended(self, home: &HomeId, epoch: Epoch) -> Option<&'a UnsettledEpoch> {
        hiding_epochs(self.homes.get(home)?).find(|ended| ended.epoch == epoch)
    }
}

/// The ended epochs of a home that may hide grants, the lost ones too.
pub(crate) fn hiding_epochs(home: &Home) -> impl Iterator<Item = &UnsettledEpoch> {
    home.ended.iter().filter(|ended| !home.is_wholly_global(ended.epoch))
}

/// The last epoch of some votes, and what all of them were for.
fn join<'a>(votes: impl Iterator<Item = &'a Vote>) -> Option<(Epoch, Option<Intent>)> {
    let votes: Vec<&Vote> = votes.collect();
    let epoch = votes.iter().map(|vote| vote.registration.epoch).max()?;
    Some((epoch, votes.iter().filter_map(|vote| vote.intent.clone()).reduce(Intent::join)))
}
