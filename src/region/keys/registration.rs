//! Registers an untagged key before it is granted: the leader commits its own region's vote, asks the other regions, and
//! goes on as soon as a majority has agreed. That takes one round trip, to the nearest ones (R18).

#[cfg(test)]
mod tests;

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::RecordKey;
use crate::base::limits;
use crate::base::telemetry::metrics::Overload;
use crate::region::failure::{Cause, Certainty, Failure, RETRY, overloaded};
use crate::region::keys::leader_call::LeaderCall;
use crate::region::keys::placement::KeyTraces;
use crate::region::keys::voter::Voter;
use crate::region::partition::global_view::GlobalView;
use crate::region::partition::remote_voters::{VoterReply, request_to};
use crate::rules::multi_region::attempt::GrantScope;
use crate::rules::multi_region::electorate::{Majority, Quorum};
use crate::rules::multi_region::poll::{Tally, VoteFailure, VoteResult};
use crate::rules::multi_region::registration::{MergedTrace, Origin, Purpose, VoteRequest};
use crate::rules::multi_region::steps::DeadEnd;
use crate::rules::reservation::presume::Intent;
use crate::rules::reservation::record::OnLapse;

impl LeaderCall<'_> {
    /// Whether a new grant needs a registration that the call does not have.
    pub(crate) fn needs_registration(&self) -> bool {
        self.past.is_registered() && self.scope != GrantScope::Local && self.registration.is_none()
    }

    /// Asks the regions for their votes once. If it wins, the call may propose one grant.
    ///
    /// The registration gets its number after the read, and is never proposed with a later read. The own vote stands
    /// for a range of numbers, so one that began again below a revoked registration would let that grant the key with
    /// outdated answers. This way a lower number has read the votes before the revocation, and apply refuses it.
    ///
    /// # Errors
    /// If this region cannot vote. It is definite: votes grant nothing.
    pub(crate) async fn ask_for_votes(
        &mut self,
        key: &RecordKey,
        intent: Option<Intent>,
        until: Monotonic,
    ) -> Result<VoteResult, Failure> {
        let traces = self.voter()?.read(key)?;
        let unused = self.partition.group.state().home(&self.home).registrations.end;
        let running = self.leader.registrations.begin(&self.home, self.scope.epoch(), unused);
        // The numbers of a term that is over are in no order with those of the next.
        self.check_term()?;
        let purpose = Purpose::Register { number: running.registration.number };
        let holds = intent.as_ref().is_some_and(|intent| intent.terms.on_lapse == OnLapse::Hold);
        let request = VoteRequest { intent, ..self.request(purpose) };
        let result = self.poll(key, traces, request, until).await.map_err(into_definite)?;
        result.add_to(&mut self.past);
        self.registration = matches!(result, VoteResult::Won(_)).then_some(running);
        if holds && self.registration.is_some() {
            self.catch_up_with_voters(until).await?;
        }
        Ok(result)
    }

    /// Registers the key in the call's home, for a `Claim` that has consulted the voters.
    ///
    /// # Errors
    /// If no quorum agrees. It is definite.
    pub(crate) async fn register(&mut self, key: &RecordKey, until: Monotonic) -> Result<(), Failure> {
        let intent = self.intent_of_claim(key)?;
        for _ in 0..limits::MAX_RESERVE_RETRIES {
            let end = match self.ask_for_votes(key, intent.clone(), until).await? {
                VoteResult::Won(_) => return Ok(()),
                VoteResult::Insist | VoteResult::Outdated => continue,
                VoteResult::Elsewhere(origin) => DeadEnd::Votes(VoteFailure::Split(origin.home)),
                VoteResult::Superseded => DeadEnd::Superseded,
                VoteResult::Failed(failure) => DeadEnd::Votes(failure),
            };
            return Err(give_up(end));
        }
        Err(give_up(DeadEnd::Races))
    }

    /// Asks the voters what they know of a registered key, for a call that may find it free. Without a quorum the key
    /// is in doubt. Returns where the key is if they name another home.
    pub(crate) async fn consult(&mut self, key: &RecordKey, until: Monotonic) -> Result<Option<Origin>, Failure> {
        if !self.needs_registration() || self.partition.merged_answer(key)?.is_some() {
            return Ok(None);
        }
        self.confirm_read().await?;
        for _ in 0..limits::MAX_RESERVE_RETRIES {
            let traces = self.voter()?.read(key)?;
            let result = self.poll(key, traces, self.request(Purpose::Inquire), until).await?;
            result.add_to(&mut self.past);
            match result {
                VoteResult::Won(_) | VoteResult::Failed(_) => return Ok(None),
                VoteResult::Insist | VoteResult::Outdated => {}
                VoteResult::Elsewhere(origin) => return Ok(Some(origin)),
                VoteResult::Superseded => return Err(give_up(DeadEnd::Superseded)),
            }
        }
        Err(give_up(DeadEnd::Races))
    }

    /// Collects the ballots: that of this region from `traces`, and if it agrees those of the others.
    async fn poll(
        &mut self,
        key: &RecordKey,
        mut traces: KeyTraces,
        request: VoteRequest,
        until: Monotonic,
    ) -> Result<VoteResult, Failure> {
        let voter = self.voter()?;
        let me = &voter.view.own_region;
        let Some(ballot) = voter.vote(key, &traces, &request, true).await? else { return Ok(VoteResult::Outdated) };
        let mut tally = Tally::default();
        tally.count(me, ballot);
        if tally.agreed.is_empty() {
            return Ok(tally.result(Majority::Missing, me, &request, &traces.knowledge()));
        }
        tally.earlier_votes = traces.knowledge().earlier_votes(&request);
        // The homes that the own vote rests on: an epoch that they do not name has its grants in the merged record.
        let homes = &traces.global.global_homes;
        homes.get(&self.home).and_then(|home| home.voting_in(request.epoch)).ok_or_else(|| self.epoch_changed())?;
        let quorum = Quorum::new(homes.values());
        let until = until.min(clock::monotonic().plus(Duration::from_millis(limits::REGISTRATION_TIMEOUT_MS)));
        let majority = voter.view.ask_voters(&quorum, key, &request, &mut tally, until).await;
        if majority != Majority::Full {
            // A grant may have been merged during the round trip.
            traces.merged = MergedTrace::of(self.partition.merged_record(key)?.as_ref());
        }
        let result = tally.result(majority, me, &request, &traces.knowledge());
        if matches!(result, VoteResult::Won(_)) {
            self.earlier_votes = tally.earlier_votes;
        }
        Ok(result)
    }

    fn request(&self, purpose: Purpose) -> VoteRequest {
        self.past.request(self.home.clone(), self.scope.epoch(), purpose)
    }

    fn voter(&self) -> Result<Voter<'_>, Failure> {
        let view = self.partition.global_view.as_ref().ok_or_else(|| self.epoch_changed())?;
        Ok(Voter { partition: self.partition, view, leader: &self.leader })
    }

    fn epoch_changed(&self) -> Failure {
        Cause::EpochChanged { open: Some(self.scope.epoch()) }.definite()
    }
}

/// The failure of a call that has no further step. Nothing was granted.
pub(super) fn give_up(end: DeadEnd) -> Failure {
    match end {
        DeadEnd::Races => overloaded(Overload::Races),
        DeadEnd::Superseded => Cause::other("the key's home has begun a later epoch: retry", RETRY).definite(),
        DeadEnd::Votes(failure) => Cause::other(failure.to_string(), RETRY).definite(),
    }
}

impl GlobalView {
    /// Asks all other voters at once, and counts their ballots until enough have agreed.
    async fn ask_voters(
        &self,
        quorum: &Quorum<'_>,
        key: &RecordKey,
        request: &VoteRequest,
        tally: &mut Tally,
        mut until: Monotonic,
    ) -> Majority {
        let group = self.replica.group();
        let request = &request_to(key, request);
        let deadline = until;
        let members = &group.members();
        let others = quorum.voters().into_iter().filter(|region| **region != self.own_region);
        let ask = |region| async move {
            (region, self.voters.ask((region, group.partition()), members, request, deadline).await)
        };
        let mut asked: FuturesUnordered<_> = others.map(ask).collect();
        loop {
            let majority = quorum.majority(&tally.agreed);
            match majority {
                Majority::Full => return majority,
                Majority::Missing if tally.elsewhere().is_none() => {}
                // The call has a way on, so it does not wait for long for a region that may be lost.
                Majority::Missing | Majority::ExceptLost => {
                    until = until.min(clock::monotonic().plus(Duration::from_millis(limits::VOTE_TIMEOUT_MS)));
                }
            }
            match tokio::time::timeout(until.since(clock::monotonic()), asked.next()).await {
                Ok(Some((region, Some(VoterReply { ballot, earlier_votes })))) => {
                    tally.count(region, ballot);
                    tally.earlier_votes.extend(earlier_votes);
                }
                Ok(Some((_, None))) => {}
                Ok(None) | Err(_) => return majority,
            }
        }
    }
}

/// A vote whose outcome is unknown has granted nothing.
fn into_definite(failure: Failure) -> Failure {
    if let Failure::Unavailable { cause, certainty: Certainty::Indefinite } = failure {
        cause.definite()
    } else {
        failure
    }
}
