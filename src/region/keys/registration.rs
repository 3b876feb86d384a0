//! Registers an opaque key before it is granted: the leader commits its own region's vote, asks the other regions, and
//! goes on as soon as a majority has agreed. That takes one round trip, to the nearest ones (R18).

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use crate::clock::{self, Monotonic};
use crate::ids::RecordKey;
use crate::limits;
use crate::multi_region::attempt::GrantScope;
use crate::multi_region::electorate::Quorum;
use crate::multi_region::registration::{Ballot, Origin, Registration, Tally, VoteRequest};
use crate::multi_region::state::EarlierEpochs;
use crate::region::failure::{Cause, Certainty, Failure, RETRY};
use crate::region::keys::leader_call::LeaderCall;
use crate::region::keys::voter::Voter;
use crate::region::partition::global_view::GlobalView;
use crate::region::partition::remote_voters::request_to;

impl LeaderCall<'_> {
    /// Whether a new grant needs a registration that the call does not have.
    pub(crate) fn needs_registration(&self) -> bool {
        self.past.is_registered() && self.scope != GrantScope::Local && self.registration.is_none()
    }

    /// Registers the key, so that the call may propose one grant, and adds to its past what the voters know. Returns
    /// where the key is if they name another home.
    ///
    /// # Errors
    /// If no majority agrees. It is definite: votes grant nothing.
    pub(crate) async fn register(&mut self, key: &RecordKey, until: Monotonic) -> Result<Option<Origin>, Failure> {
        let unused = self.partition.group.state().home(&self.home).registrations.end;
        let running = self.leader.registrations.begin(&self.home, self.scope.epoch(), unused);
        let (tally, hidden) = self.poll(key, running.registration.clone(), until).await.map_err(into_definite)?;
        if let Some(elsewhere) = self.elsewhere(key, &tally, hidden)? {
            return Ok(Some(elsewhere));
        }
        if hidden == EarlierEpochs::Unsettled {
            let reason = match tally.elsewhere() {
                Some(Origin { home, .. }) => format!("another region may have granted the key in home {home}: retry"),
                None => "a new key needs the votes of a majority of the regions, and too few respond: retry".to_owned(),
            };
            return Err(Cause::other(reason, RETRY).definite());
        }
        self.learn(&tally, hidden);
        self.registration = Some(running);
        Ok(None)
    }

    /// Asks the voters what they know of a registered key, for a call that may find it free. Without a majority the key
    /// is in doubt. Returns where the key is if they name another home.
    pub(crate) async fn consult(&mut self, key: &RecordKey, until: Monotonic) -> Result<Option<Origin>, Failure> {
        if !self.needs_registration() || self.partition.merged_answer(key)?.is_some() {
            return Ok(None);
        }
        let asked = Registration { home: self.home.clone(), epoch: self.scope.epoch(), number: 0 };
        let (tally, hidden) = self.poll(key, asked, until).await?;
        self.learn(&tally, hidden);
        self.elsewhere(key, &tally, hidden)
    }

    fn learn(&mut self, tally: &Tally, hidden: EarlierEpochs) {
        let flagged = if tally.known.is_flagged { EarlierEpochs::Lost } else { EarlierEpochs::Settled };
        self.past.key_epoch = self.past.key_epoch.into_iter().chain(tally.known.key_epoch).min();
        self.past.hidden = self.past.hidden.max(hidden).max(flagged);
    }

    /// The refusal to follow. None is followed if enough regions have agreed, or if this region has granted the key
    /// in its home: then the refusal rests on a vote for a registration that has failed.
    fn elsewhere(&self, key: &RecordKey, tally: &Tally, hidden: EarlierEpochs) -> Result<Option<Origin>, Failure> {
        let Some(origin) = tally.elsewhere().filter(|_| hidden != EarlierEpochs::Settled) else { return Ok(None) };
        if origin.home == self.home {
            return Err(Cause::EpochChanged { open: Some(self.scope.epoch()) }.definite());
        }
        let merged = self.partition.merged_record(key)?.and_then(|merged| merged.origin());
        Ok(merged.is_none_or(|merged| merged.home != self.home).then(|| origin.clone()))
    }

    /// Collects the ballots, that of this region first. Returns them with what may hide a grant from them.
    async fn poll(
        &self,
        key: &RecordKey,
        registration: Registration,
        until: Monotonic,
    ) -> Result<(Tally, EarlierEpochs), Failure> {
        let changed = || Cause::EpochChanged { open: Some(self.scope.epoch()) }.definite();
        let view = self.partition.global_view.as_ref().ok_or_else(changed)?;
        let request = VoteRequest { registration, is_following: self.past.key_epoch.is_some() };
        let voter = Voter { partition: self.partition, view, leader: &self.leader };
        let (ballot, traces) = voter.vote(key, &request, true).await?;
        let (is_agreed, mut tally) = (matches!(ballot, Ballot::Yes(_)), Tally::default());
        tally.count(&view.own_region, ballot);
        if !is_agreed {
            return Ok((tally, EarlierEpochs::Unsettled));
        }
        // The homes that the own vote rests on: an epoch that they do not name has its grants in the merged record.
        let homes = &traces.global.global_homes;
        homes.get(&self.home).and_then(|home| home.voting_in(self.scope.epoch())).ok_or_else(changed)?;
        let quorum = Quorum::new(homes.values());
        let until = until.min(clock::monotonic().plus(Duration::from_millis(limits::REGISTRATION_TIMEOUT_MS)));
        view.ask_voters(&quorum, (key, &request), &mut tally, until).await;
        let hidden = quorum.hidden_from(&tally.agreed);
        Ok((tally, hidden))
    }
}

impl GlobalView {
    /// Asks all other voters at once, and counts their ballots until enough have agreed.
    async fn ask_voters(
        &self,
        quorum: &Quorum<'_>,
        (key, request): (&RecordKey, &VoteRequest),
        tally: &mut Tally,
        mut until: Monotonic,
    ) {
        let (group, request, deadline) = (self.replica.group(), &request_to(key, request), until);
        let members = &group.members();
        let others = quorum.voters().into_iter().filter(|region| **region != self.own_region);
        let ask = |region| async move {
            (region, self.voters.ask((region, group.partition()), members, request, deadline).await)
        };
        let mut asked: FuturesUnordered<_> = others.map(ask).collect();
        loop {
            match quorum.hidden_from(&tally.agreed) {
                EarlierEpochs::Settled => return,
                EarlierEpochs::Unsettled if tally.elsewhere().is_none() => {}
                // The call has a way on, so it does not wait for long for a region that may be lost.
                EarlierEpochs::Unsettled | EarlierEpochs::Lost => {
                    until = until.min(clock::monotonic().plus(Duration::from_millis(limits::VOTE_TIMEOUT_MS)));
                }
            }
            match tokio::time::timeout(until.since(clock::monotonic()), asked.next()).await {
                Ok(Some((region, Some(ballot)))) => tally.count(region, ballot),
                Ok(Some((_, None))) => {}
                Ok(None) | Err(_) => return,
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
