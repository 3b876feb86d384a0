//! What a leader decides from its region's log and its replica: votes, quorums, and the flag of a grant.
//!
//! A vote is a compare-and-set on the votes that its answer depends on, and apply checks the floor. So reading and
//! committing are one step here, with any replica from the floor on.

use super::rule::{Rule, Rules};
use super::state::{FORMER_HOME, Flag, Quorum, Record, Replica, Set, State, Status, Vote, Yes};

/// The leader of a region, with the replica that it reads.
#[derive(Clone, Copy)]
pub(super) struct Leader<'a> {
    pub(super) state: &'a State,
    pub(super) rules: Rules,
    pub(super) region: usize,
    pub(super) position: usize,
    pub(super) replica: &'a Replica,
}

/// Why a voter refuses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Refusal {
    OtherHome,
    LaterEpoch,
    Rival,
}

impl<'a> Leader<'a> {
    /// Every leader that a region may have now, the one with the latest replica first.
    pub(super) fn all(state: &'a State, rules: Rules, region: usize) -> impl Iterator<Item = Leader<'a>> {
        let positions = (state.regions[region].floor..state.log.len()).rev();
        positions.map(move |position| Leader { state, rules, region, position, replica: &state.log[position] })
    }

    /// Those that act in an epoch.
    pub(super) fn acting(state: &'a State, rules: Rules, epoch: usize) -> impl Iterator<Item = Leader<'a>> {
        Leader::all(state, rules, state.epochs[epoch].region).filter(move |leader| state.acts(epoch, leader.replica))
    }

    /// R19: the answer to a request for a vote, the region's own included.
    pub(super) fn vote(&self, home: usize, epoch: usize) -> Result<Yes, Refusal> {
        let yes = self.read(home, epoch)?;
        let is_kept = |vote: &Vote| {
            let own = self.state.epochs[vote.epoch].home;
            let has_priority = !self.on(Rule::R19Revoke) || (self.on(Rule::R19Order) && own < home);
            let is_running = self.state.acts(vote.epoch, self.replica) && !self.state.has_ended(vote.number);
            vote.is_revocable && is_running && own != home && has_priority
        };
        if self.live_votes().any(|vote| is_kept(&vote)) { Err(Refusal::Rival) } else { Ok(yes) }
    }

    /// The same answer without a vote, as a `Lookup` gets it.
    pub(super) fn read(&self, home: usize, epoch: usize) -> Result<Yes, Refusal> {
        let Leader { state, replica, .. } = *self;
        let mut yes = self.read_records(home, epoch)?;
        if self.on(Rule::R19LaterEpoch)
            && state.epochs_of(home).any(|other| other > epoch && replica.status[other] != Status::NotBegun)
        {
            return Err(Refusal::LaterEpoch);
        }
        for vote in self.live_votes() {
            let is_same_home = state.epochs[vote.epoch].home == home;
            if is_same_home && vote.epoch > epoch && self.on(Rule::R19LaterVote) {
                return Err(Refusal::LaterEpoch);
            }
            if vote.is_revocable {
                continue;
            }
            if is_same_home {
                yes.oldest = yes.oldest.min(vote.epoch);
            } else if replica.status[vote.epoch] == Status::Lost && self.on(Rule::R19LostYields) {
                yes.flags |= self.on(Rule::R19LostFlags);
            } else if self.on(Rule::R19Vote) {
                return Err(Refusal::OtherHome);
            }
        }
        Ok(yes)
    }

    pub(super) fn is_live(&self, vote: Vote) -> bool {
        let epoch = &self.state.epochs[vote.epoch];
        let merged = usize::from(self.replica.watermarks[vote.epoch]);
        let is_running = !epoch.ends(vote.number, if self.on(Rule::R19Merged) { merged } else { epoch.stream.len() });
        match self.replica.status[vote.epoch] {
            Status::NotBegun => self.on(Rule::R19Ahead),
            Status::Current | Status::Ended => is_running,
            Status::Lost => is_running && self.on(Rule::R19Lost),
            Status::Settled => false,
        }
    }

    /// R20: whether the key is registered in this epoch.
    pub(super) fn registers(&self, epoch: usize) -> bool {
        let has_voters = |epoch: usize| self.state.epochs[epoch].voters != Set::EMPTY;
        let is_switched = |former: usize| self.replica.status[former] == Status::Current && has_voters(former);
        has_voters(epoch) && (self.state.epochs_of(FORMER_HOME).any(is_switched) || !self.on(Rule::R20Switch))
    }

    /// R20: whose voters a registration in this epoch needs.
    pub(super) fn quorum(&self, own: usize) -> Quorum {
        let mut quorum = Quorum { required: Set::EMPTY.with(own), lost: Set::EMPTY };
        for epoch in self.state.epoch_numbers().filter(|epoch| self.state.epochs[*epoch].voters != Set::EMPTY) {
            match self.replica.status[epoch] {
                Status::Current | Status::Ended if self.on(Rule::R20Every) => {
                    quorum.required = quorum.required.with(epoch);
                }
                Status::Lost if self.on(Rule::R20Lost) => quorum.lost = quorum.lost.with(epoch),
                Status::NotBegun | Status::Current | Status::Ended | Status::Lost | Status::Settled => {}
            }
        }
        quorum
    }

    /// R18: the flag of a grant with these answers, by region. `None` if the key is not granted.
    pub(super) fn decide(&self, epoch: usize, quorum: Quorum, answers: &[Option<Yes>]) -> Option<Flag> {
        let agreed: Set = (0..answers.len()).filter(|region| answers[*region].is_some()).collect();
        let has_majorities = |of: Set| of.iter().all(|epoch| agreed.is_majority_of(self.state.epochs[epoch].voters));
        if !has_majorities(quorum.required) && self.on(Rule::R18Quorum) {
            return None;
        }
        let mut known = Yes { oldest: if self.on(Rule::R18Current) { epoch } else { 0 }, flags: false };
        for (region, yes) in answers.iter().enumerate().filter_map(|(region, yes)| Some((region, (*yes)?))) {
            if region == self.region || self.on(Rule::R18Oldest) {
                known.oldest = known.oldest.min(yes.oldest);
            }
            known.flags |= yes.flags;
        }
        let flag = self.flag(epoch, known)?;
        let is_former =
            |epoch: usize| self.replica.status[epoch] == Status::Lost && self.state.epochs[epoch].voters == Set::EMPTY;
        let has_former = self.on(Rule::R20Former) && self.state.epochs_of(FORMER_HOME).any(is_former);
        Some(if has_former || !has_majorities(quorum.lost) { Flag::Unknowable } else { flag })
    }

    /// R6, with the key epoch that the voters gave. `None` if a record is of another home.
    pub(super) fn flag(&self, epoch: usize, known: Yes) -> Option<Flag> {
        let home = self.state.epochs[epoch].home;
        let records = [self.state.regions[self.region].record, self.replica.record];
        if records.iter().flatten().any(|record| record.home != home) {
            return None;
        }
        let is_suspected = known.flags || self.is_in_doubt(epoch, known.oldest) || self.executed(home) != Set::EMPTY;
        Some(if is_suspected { Flag::Suspected } else { Flag::Unflagged })
    }

    /// Whether an epoch of the same home, from `oldest` on and before `epoch`, is not settled.
    pub(super) fn is_in_doubt(&self, epoch: usize, oldest: usize) -> bool {
        let mut earlier = self.state.epochs_of(self.state.epochs[epoch].home);
        earlier.any(|other| (oldest..epoch).contains(&other) && self.replica.status[other] != Status::Settled)
    }

    /// R6, R7: the grants in a home's records that count as known, and as not released. Another home's count at once (R21).
    pub(super) fn executed(&self, home: usize) -> Set {
        let of_home = |record: Option<Record>| record.filter(|record| record.home == home);
        let records = [of_home(self.state.regions[self.region].record), of_home(self.replica.record)];
        let is_in = |which: usize, grant: usize| records[which].is_some_and(|record| record.grants.has(grant));
        let counts = |grant: usize| match self.replica.status[self.state.grants[grant].epoch] {
            Status::Settled => is_in(1, grant),
            Status::Lost => is_in(0, grant) || is_in(1, grant),
            Status::NotBegun | Status::Current | Status::Ended => is_in(0, grant),
        };
        let is_released = |grant: usize| records.iter().flatten().any(|record| record.released.has(grant));
        let is_foreign = |grant: usize| is_in(1, grant) && self.state.home_of(grant) != home;
        (0..self.state.grants.len())
            .filter(|grant| (counts(*grant) || is_foreign(*grant)) && !is_released(*grant))
            .collect()
    }

    /// R19, R21: what the records say to a request.
    pub(super) fn read_records(&self, home: usize, epoch: usize) -> Result<Yes, Refusal> {
        let mut yes = Yes { oldest: epoch, flags: false };
        let regional = self.state.regions[self.region].record;
        if !self.on(Rule::R19Regional) && regional.is_some_and(|record| record.home != home) {
            return Err(Refusal::OtherHome);
        }
        let Some(record) = self.replica.record else { return Ok(yes) };
        if record.home != home {
            return if self.on(Rule::R19Record) { Err(Refusal::OtherHome) } else { Ok(yes) };
        }
        for grant in record.grants.iter() {
            if self.state.home_of(grant) == home {
                yes.oldest = yes.oldest.min(self.state.grants[grant].epoch);
            } else if self.on(Rule::R21Home) {
                yes.flags |= !record.released.has(grant) && self.on(Rule::R21Flag);
            } else {
                return Err(Refusal::OtherHome);
            }
        }
        Ok(yes)
    }

    pub(super) fn on(&self, rule: Rule) -> bool {
        self.rules.on(rule)
    }

    pub(super) fn live_votes(&self) -> impl Iterator<Item = Vote> {
        self.state.regions[self.region].votes.iter().copied().filter(|vote| self.is_live(*vote))
    }
}
