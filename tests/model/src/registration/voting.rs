//! What a leader decides from its region's log and its replica: votes, quorums, and the flag of a grant.
//!
//! A vote is a compare-and-set on the votes that its answer depends on, and apply checks the floor. So reading and
//! committing are one step here, with any replica from the floor on. Only `Pause` separates them.
//!
//! The product has no switches for its rules. Without a rule, the leader hides from the product what the rule needs,
//! or overrides its answer.

use holdfast::rules::multi_region::electorate::{KeyMode, Majority};
use holdfast::rules::multi_region::state::EarlierEpochs;

use super::bridge::{self, Epochs, Merged, Question};
use super::rule::{Rule, Rules};
use super::state::{Flag, MAX_REGIONS, Quorum, Record, Replica, Set, State, Status, Vote, Yes};

/// The leader of a region, with the replica that it reads.
#[derive(Clone, Copy)]
pub(super) struct Leader<'a> {
    pub(super) state: &'a State,
    pub(super) rules: Rules,
    pub(super) region: usize,
    pub(super) position: usize,
    pub(super) replica: &'a Replica,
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

    /// R19: the answer to a request for a vote, the region's own included, or without a number to an inquiry. `None` is
    /// a refusal.
    pub(super) fn ballot(&self, home: usize, epoch: usize, number: Option<usize>) -> Option<Yes> {
        let Leader { state, replica, .. } = *self;
        let mut votes = self.votes();
        votes.retain(|vote| match replica.status[vote.epoch] {
            _ if vote.home == home => vote.epoch <= epoch || self.on(Rule::R19LaterVote),
            Status::Lost => self.on(Rule::R19LostFlags),
            Status::NotBegun | Status::Current | Status::Ended | Status::Settled => self.on(Rule::R19Vote),
        });
        let runs = |own: &Vote| own.home != home && state.acts(own.epoch, replica) && !state.has_ended(own.number);
        let has_rival = votes.iter().any(|vote| vote.is_revocable && runs(vote));
        let has_other_record = state.regions[self.region].record.is_some_and(|record| record.home != home);
        let merged = self.merged().filter(|merged| merged.home == home || self.on(Rule::R19Record));
        if (has_rival && !self.on(Rule::R19Revoke))
            || (has_other_record && !self.on(Rule::R19Regional))
            || (merged.is_some_and(|merged| merged.has_run_elsewhere) && !self.on(Rule::R21Home))
        {
            return None;
        }
        let mut epochs = self.epochs_with_ends();
        for (other, status) in epochs.status.iter_mut().enumerate().take(state.epochs.len()) {
            if *status == Status::Lost && !self.on(Rule::R19LostYields) {
                *status = Status::Ended;
            }
            if !self.on(Rule::R19LaterEpoch) && state.epochs[other].home == home && other >= epoch {
                *status = if other == epoch { Status::Current } else { Status::NotBegun };
            }
        }
        let number = number.map(|number| if self.on(Rule::R19Ended) { number } else { state.registrations.len() });
        let is_running = has_rival && self.on(Rule::R19Order);
        let yes = Question { home, epoch, number, epochs, merged, votes, is_running }.ballot()?;
        Some(if state.holds { Yes { read_at: self.position as u8, ..yes } } else { Yes { earlier: Set::EMPTY, ..yes } })
    }

    /// R20: whether the key is registered in this epoch.
    pub(super) fn registers(&self, epoch: usize) -> bool {
        self.state.epochs[epoch].voters != Set::EMPTY
            && (self.epochs().key_mode() != KeyMode::Fixed || !self.on(Rule::R20Switch))
    }

    /// R20: which regions a registration in this epoch needs.
    pub(super) fn quorum(&self, own: usize) -> Quorum {
        let mut epochs = self.epochs();
        for epoch in self.state.epoch_numbers().filter(|epoch| *epoch != own) {
            if !self.on(if epochs.status[epoch] == Status::Lost { Rule::R20Lost } else { Rule::R20Every }) {
                epochs.voters[epoch] = 0;
            }
        }
        epochs.quorum()
    }

    /// R18: the flag of a grant with these answers, by region. `None` if the key is not granted.
    pub(super) fn decide(&self, epoch: usize, quorum: Quorum, answers: [Option<Yes>; MAX_REGIONS]) -> Option<Flag> {
        let agreed: Set = (0..MAX_REGIONS).filter(|region| answers[*region].is_some()).collect();
        let majority = if self.on(Rule::R18Quorum) { quorum.majority(agreed) } else { Majority::Full };
        let mut known = bridge::won(majority, answers)?;
        if !self.on(Rule::R18Oldest) {
            known.oldest = answers[self.region]?.oldest;
        }
        if !self.on(Rule::R18Current) {
            known.oldest = 0;
        }
        let flag = self.flag(epoch, known)?;
        let mut epochs = self.epochs();
        // The product also flags for an epoch without voters that has only ended, which backs this rule up.
        if !self.on(Rule::R20Planned) {
            epochs.status = epochs.status.map(|status| if status == Status::Ended { Status::Settled } else { status });
        }
        let has_former = self.on(Rule::R20Former) && epochs.key_mode() == KeyMode::Registered(EarlierEpochs::Lost);
        Some(if has_former || (known.flags && majority == Majority::ExceptLost) { Flag::Unknowable } else { flag })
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

    /// What the merged record says.
    pub(super) fn merged(&self) -> Option<Merged> {
        let Record { home, grants, released } = self.replica.record?;
        let is_own = |grant: &usize| self.state.home_of(*grant) == home;
        let oldest = grants.iter().filter(is_own).map(|grant| self.state.grants[grant].epoch).min()?;
        let has_run = grants.iter().any(|grant| !is_own(&grant) && !released.has(grant));
        Some(Merged { home, oldest, has_run_elsewhere: has_run && self.on(Rule::R21Flag) })
    }

    pub(super) fn on(&self, rule: Rule) -> bool {
        self.rules.on(rule)
    }

    pub(super) fn live_votes(&self) -> Vec<Vote> {
        self.epochs_with_ends().keeps(self.votes())
    }

    /// The epochs in the replica, without the ends of their registrations.
    pub(super) fn epochs(&self) -> Epochs {
        let mut epochs = Epochs { status: self.replica.status, ..Epochs::default() };
        for (number, epoch) in self.state.epochs.iter().enumerate().filter(|(number, _)| self.is_unsettled(*number)) {
            epochs.regions[number] = epoch.region as u8;
            epochs.voters[number] = epoch.voters.0;
        }
        for (home, epoch) in epochs.homes.iter_mut().zip(&self.state.epochs) {
            *home = epoch.home as u8;
        }
        epochs
    }

    pub(super) fn epochs_with_ends(&self) -> Epochs {
        let mut epochs = self.epochs();
        for (number, epoch) in self.state.epochs.iter().enumerate().filter(|(number, _)| self.is_unsettled(*number)) {
            let merged = usize::from(self.replica.watermarks[number]);
            let up_to = if self.on(Rule::R19Merged) { merged } else { epoch.stream.len() };
            epochs.ended_below[number] = epoch.ended_below(up_to) as u8;
        }
        epochs
    }

    fn is_unsettled(&self, epoch: usize) -> bool {
        !matches!(self.replica.status[epoch], Status::NotBegun | Status::Settled)
    }

    fn votes(&self) -> Vec<Vote> {
        let counts = |vote: &Vote| match self.replica.status[vote.epoch] {
            Status::NotBegun => self.on(Rule::R19Ahead),
            Status::Lost => self.on(Rule::R19Lost),
            Status::Current | Status::Ended | Status::Settled => true,
        };
        self.state.regions[self.region].votes.iter().copied().filter(counts).collect()
    }
}
