//! What each action does: apply, in a regional log or in the global one.

use super::bridge::{self, Cast};
use super::choices::Action;
use super::rule::Rule;
use super::scenario::World;
use super::state::{
    Epoch, Flag, Grant, MAX_REGIONS, Mutation, Quorum, Read, Registration, Replica, Set, State, Status, Yes, merge,
};

impl World {
    /// The state after an action. `None` if it is refused or changes nothing.
    pub(super) fn apply(&self, last: &State, action: Action) -> Option<State> {
        let mut next = last.clone();
        let state = &mut next;
        match action {
            Action::Begin { epoch, yes, quorum } => {
                state.left.reserves -= 1;
                state.registrations.push(begun(last, epoch, yes, quorum));
                self.cast_own(state, last.registrations.len())?;
            }
            Action::Pause { epoch, yes, quorum, position } => {
                state.left.reserves -= 1;
                state.left.pauses -= 1;
                let paused = Some(Read { votes: last.regions[last.epochs[epoch].region].votes.clone(), position });
                state.registrations.push(Registration { paused, ..begun(last, epoch, yes, quorum) });
            }
            Action::Resume { registration } => self.cast_own(state, registration)?,
            Action::Reread { registration, yes, quorum } => self.begin_again(state, registration, yes, quorum)?,
            Action::Revert { registration, yes, quorum } => {
                state.left.reverts -= 1;
                state.regions.iter_mut().for_each(|region| region.floor = last.log.len() - 1);
                self.begin_again(state, registration, yes, quorum)?;
            }
            Action::Vote { registration, region, yes } => {
                state.registrations[registration].answers[region] =
                    last.registrations[registration].quorum.map(|_| yes);
                self.cast(state, registration, region, None)?;
            }
            Action::Grant { registration, flag } => self.grant(state, registration, flag),
            Action::GrantFixed { epoch, flag } => {
                state.left.reserves -= 1;
                add_grant(state, epoch, flag);
            }
            Action::Presume { epoch, lost } => {
                commit(state, epoch, Mutation::Granted(last.grants.len()));
                state.grants.push(Grant { epoch: lost, flag: Flag::Presumed, is_released: false, is_expired: false });
            }
            Action::End { registration } => self.end(state, registration),
            Action::Drop { region, epochs, floor } => {
                state.left.drops -= 1;
                state.regions[region].votes.retain(|vote| !epochs.has(vote.epoch));
                state.regions[region].floor = if self.rules.on(Rule::R19Floor) { floor } else { 0 };
            }
            Action::Release { grant, epoch } => {
                state.left.releases -= 1;
                state.grants[grant].is_released = true;
                commit(state, epoch, Mutation::Released(grant));
            }
            Action::CompleteLate { grant, epoch } => {
                state.left.late_completes -= 1;
                commit(state, epoch, Mutation::Granted(grant));
            }
            Action::Discard { region, floor } => {
                state.regions[region].record = None;
                if self.rules.on(Rule::R21Floor) {
                    state.regions[region].floor = floor;
                }
            }
            Action::Expire { epoch, grants } => expire(state, epoch, grants),
            Action::Sweep => self.sweep(state),
            Action::Ship { epoch, up_to } => state.log.push(self.ship(last, last.latest(), epoch, up_to)?),
            Action::TakeOver { epoch, region } => {
                state.left.takeovers -= 1;
                let is_inherited = self.rules.on(Rule::R20Planned);
                let voters = if is_inherited { last.epochs[epoch].voters } else { self.bounds.next_voters };
                succeed(state, with_status(last.latest(), epoch, Status::Ended), epoch, region, voters);
            }
            Action::Switchover { epoch } => {
                state.left.switchovers -= 1;
                let settled = self.settle(last, last.latest(), epoch)?;
                succeed(state, settled, epoch, last.epochs[epoch].region, self.bounds.next_voters);
            }
            Action::Settle { epoch } => state.log.push(self.settle(last, last.latest(), epoch)?),
            Action::DeclareLost { epoch } => {
                state.left.losses -= 1;
                state.log.push(with_status(last.latest(), epoch, Status::Lost));
            }
        }
        (next != *last).then_some(next)
    }

    /// The global group after it has merged all of an epoch's stream and settled it. `None` if it refuses the stream.
    pub(super) fn settle(&self, state: &State, replica: Replica, epoch: usize) -> Option<Replica> {
        let merged = self.ship(state, replica, epoch, state.epochs[epoch].stream.len())?;
        Some(with_status(merged, epoch, Status::Settled))
    }

    pub(super) fn ship(&self, state: &State, mut replica: Replica, epoch: usize, up_to: usize) -> Option<Replica> {
        let Epoch { home, stream, .. } = &state.epochs[epoch];
        for mutation in &stream[usize::from(replica.watermarks[epoch])..up_to] {
            let is_foreign = replica.record.is_some_and(|record| record.home != *home);
            if is_foreign && !matches!(mutation, Mutation::Ended { .. }) && !self.rules.on(Rule::R21Merge) {
                return None;
            }
            merge(&mut replica.record, *home, *mutation);
            replica.watermarks[epoch] += 1;
        }
        Some(replica)
    }

    fn begin_again(&self, state: &mut State, number: usize, yes: Yes, quorum: Quorum) -> Option<()> {
        state.registrations[number] = begun(state, state.registrations[number].epoch, yes, quorum);
        self.cast_own(state, number)
    }

    fn cast_own(&self, state: &mut State, number: usize) -> Option<()> {
        let read = state.registrations[number].paused.take();
        self.cast(state, number, state.epochs[state.registrations[number].epoch].region, read)
    }

    /// Applies a region's vote, which rests on `read`, or else on the present state. `None` if it is refused.
    fn cast(&self, state: &mut State, number: usize, region: usize, read: Option<Read>) -> Option<()> {
        let vote = state.vote_for(number, region);
        let voter = &mut state.regions[region];
        let is_before_floor = read.as_ref().is_some_and(|read| read.position < voter.floor);
        let expected = read.map_or_else(|| voter.votes.clone(), |read| read.votes);
        voter.votes = Cast { vote, expected, stored: std::mem::take(&mut voter.votes), is_before_floor }.apply()?;
        for stored in voter.votes.iter_mut().filter(|stored| stored.epoch == vote.epoch) {
            // Only an own vote is redeemed, so states that differ in where another begins are the same.
            if !vote.is_revocable || !self.rules.on(Rule::R18Revoked) {
                stored.first = 0;
            }
            if !self.rules.on(Rule::R19Stays) {
                stored.is_revocable = vote.is_revocable;
            }
            if !self.rules.on(Rule::R19Highest) {
                stored.number = number;
            }
        }
        Some(())
    }

    fn grant(&self, state: &mut State, number: usize, flag: Flag) {
        let epoch = state.registrations[number].epoch;
        let region = state.epochs[epoch].region;
        close(&mut state.registrations[number]);
        let redeemed = bridge::redeem(&state.regions[region].votes, state.vote_for(number, region));
        if let Some(votes) = redeemed.filter(|_| self.rules.on(Rule::R19Granted)) {
            state.regions[region].votes = votes;
        }
        add_grant(state, epoch, flag);
    }

    fn end(&self, state: &mut State, number: usize) {
        let epoch = state.registrations[number].epoch;
        state.left.ends -= 1;
        commit(state, epoch, Mutation::Ended { below: number + 1 });
        if self.rules.on(Rule::R18Bound) {
            state.registrations[..=number].iter_mut().filter(|other| other.epoch == epoch).for_each(close);
        }
    }

    /// The record stays if a grant that has not expired has joined it.
    fn sweep(&self, state: &mut State) {
        let latest = state.latest();
        let (Some((epoch, expired)), Some(record)) = (state.sweep.take(), latest.record) else { return };
        let counts = |grant: &usize| state.home_of(*grant) == record.home || self.rules.on(Rule::R21Sweep);
        let is_due = record.grants.iter().filter(counts).all(|grant| expired.has(grant));
        if is_due && latest.status[epoch] == Status::Current && record.home == state.epochs[epoch].home {
            state.log.push(Replica { record: None, ..latest });
        }
    }
}

/// A registration with the answer of its own region.
fn begun(state: &State, epoch: usize, yes: Yes, quorum: Quorum) -> Registration {
    let answers = std::array::from_fn(|region| (region == state.epochs[epoch].region).then_some(yes));
    Registration { epoch, quorum: Some(quorum), answers, paused: None }
}

fn close(registration: &mut Registration) {
    registration.quorum = None;
    registration.answers = [None; MAX_REGIONS];
}

fn add_grant(state: &mut State, epoch: usize, flag: Flag) {
    commit(state, epoch, Mutation::Granted(state.grants.len()));
    state.grants.push(Grant { epoch, flag, is_released: false, is_expired: false });
}

/// Changes the regional record, and appends the mutation to the epoch's stream.
fn commit(state: &mut State, epoch: usize, mutation: Mutation) {
    let Epoch { home, region, stream, .. } = &mut state.epochs[epoch];
    merge(&mut state.regions[*region].record, *home, mutation);
    stream.push(mutation);
}

fn expire(state: &mut State, epoch: usize, grants: Set) {
    let Epoch { home, region, .. } = state.epochs[epoch];
    state.left.expiries -= 1;
    state.regions[region].record.take_if(|record| record.home == home);
    for grant in grants.iter() {
        state.grants[grant].is_expired = true;
    }
    state.sweep = Some((epoch, grants));
}

/// Begins the next epoch of a home.
fn succeed(state: &mut State, replica: Replica, ended: usize, region: usize, voters: Set) {
    state.log.push(with_status(replica, state.epochs.len(), Status::Current));
    state.epochs.push(Epoch { home: state.epochs[ended].home, region, voters, stream: Vec::new() });
}

fn with_status(mut replica: Replica, epoch: usize, status: Status) -> Replica {
    replica.status[epoch] = status;
    replica
}
