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
use crate::region::partition::remote_voters::{VoterReply, request_to};
use crate::rules::multi_region::attempt::GrantScope;
use crate::rules::multi_region::electorate::{Majority, Quorum};
use crate::rules::multi_region::poll::{Tally, VoteFailure, VoteResult};
use crate::rules::multi_region::registration::{Ballot, MergedTrace, Origin, Purpose, VoteRequest};
use crate::rules::multi_region::steps::DeadEnd;
use crate::rules::reservation::presume::Intent;
use crate::rules::reservation::record::OnLapse;

impl LeaderCall<'_> {
    /// Whether a new grant needs a registration that the call does not have.
    pub(crate) fn needs_registration(&self) -> bool {
        self.past.is_registered() && self.scope != GrantScope::Local && self.registration.is_none()
    }

    /// Asks the regions for their votes once. If it wins, the call may propose one grant. `is_busy`: the node lacks
    /// processor time.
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
        is_busy: bool,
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
        let partitions = usize::from(self.partition.group.store().partition_count().get().get());
        let is_busy = is_busy && self.leader.registrations.count() > limits::LIGHT_REGISTRATIONS.div_ceil(partitions);
        let result = self.poll(key, traces, request, is_busy, until).await.map_err(into_definite)?;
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
            let end = match self.ask_for_votes(key, intent.clone(), false, until).await? {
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
            let result = self.poll(key, traces, self.request(Purpose::Inquire), false, until).await?;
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
        is_busy: bool,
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
        let majority = voter.ask_others(&quorum, (key, &request), &mut tally, is_busy, until).await;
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

impl Voter<'_> {
    /// Asks the other voters, and counts their ballots until enough have agreed. A leader that `is_busy` begins with the
    /// fastest, and asks the rest as soon as one of those does not agree or is late. Any other asks all at once.
    async fn ask_others(
        &self,
        quorum: &Quorum<'_>,
        (key, request): (&RecordKey, &VoteRequest),
        tally: &mut Tally,
        is_busy: bool,
        mut until: Monotonic,
    ) -> Majority {
        let Self { view, leader, .. } = *self;
        let (request, deadline, begun) = (&request_to(key, request), until, clock::monotonic());
        let ask =
            |region| async move { (region, view.voters.ask(region, view.replica.group(), request, deadline).await) };
        let choice = is_busy.then(|| leader.first_voters.choose(begun)).flatten();
        // Half of the call's time is left for the rest.
        let late = choice.as_ref().map_or(until, |choice| begun.plus(choice.patience.min(until.since(begun) / 2)));
        let others = quorum.voters().into_iter().filter(|region| **region != view.own_region);
        let (first, mut rest): (Vec<_>, Vec<_>) =
            others.partition(|region| choice.as_ref().is_none_or(|choice| choice.regions.contains(region)));
        let mut asked: FuturesUnordered<_> = first.into_iter().map(ask).collect();
        loop {
            let (majority, now) = (quorum.majority(&tally.agreed), clock::monotonic());
            match majority {
                Majority::Full => {
                    if choice.is_none() {
                        leader.first_voters.record(&tally.agreed, now.since(begun), now);
                    }
                    return majority;
                }
                Majority::Missing if tally.elsewhere().is_none() => {}
                // The call has a way on, so it does not wait for long for a region that may be lost.
                Majority::Missing | Majority::ExceptLost => {
                    until = until.min(now.plus(Duration::from_millis(limits::VOTE_TIMEOUT_MS)));
                }
            }
            let wait = if rest.is_empty() { until } else { until.min(late) }.since(now);
            match tokio::time::timeout(wait, asked.next()).await {
                Ok(Some((region, Some(VoterReply { ballot, earlier_votes })))) => {
                    if !matches!(ballot, Ballot::Yes(_)) {
                        asked.extend(rest.drain(..).map(ask));
                    }
                    tally.count(region, ballot);
                    tally.earlier_votes.extend(earlier_votes);
                }
                Ok(Some((_, None)) | None) | Err(_) if !rest.is_empty() => {
                    leader.first_voters.forget();
                    asked.extend(rest.drain(..).map(ask));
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
