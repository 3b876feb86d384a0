//! What each action does: apply, in a regional log or in the global one.

use super::choices::Action;
use super::rule::Rule;
use super::scenario::World;
use super::state::{
    Epoch, Flag, Grant, MAX_REGIONS, Mutation, Registration, Replica, Set, State, Status, Vote, Yes, merge,
};

impl World {
    /// The state after an action. `None` if it is refused or changes nothing.
    pub(super) fn apply(&self, last: &State, action: Action) -> Option<State> {
        let mut next = last.clone();
        let state = &mut next;
        match action {
            Action::Begin { epoch, yes, quorum } => {
                state.left.reserves -= 1;
                state.registrations.push(Registration { epoch, quorum: Some(quorum), answers: [None; MAX_REGIONS] });
                self.vote(state, last.registrations.len(), last.epochs[epoch].region, yes);
            }
            Action::Vote { registration, region, yes } => self.vote(state, registration, region, yes),
            Action::Grant { registration, flag } => self.grant(state, registration, flag),
            Action::GrantFixed { epoch, flag } => {
                state.left.reserves -= 1;
                add_grant(state, epoch, flag);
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

    fn ship(&self, state: &State, mut replica: Replica, epoch: usize, up_to: usize) -> Option<Replica> {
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

    fn vote(&self, state: &mut State, number: usize, region: usize, yes: Yes) {
        let registration = &mut state.registrations[number];
        if registration.quorum.is_some() {
            registration.answers[region] = Some(yes);
        }
        let epoch = registration.epoch;
        let mut new = Vote { epoch, first: 0, number, is_revocable: state.epochs[epoch].region == region };
        if new.is_revocable && self.rules.on(Rule::R18Revoked) {
            new.first = number;
        }
        let votes = &mut state.regions[region].votes;
        if let Some(old) = votes.iter().find(|vote| vote.epoch == epoch) {
            new.first = old.first;
            new.is_revocable &= old.is_revocable || !self.rules.on(Rule::R19Stays);
            new.number = if self.rules.on(Rule::R19Highest) { number.max(old.number) } else { number };
        }
        votes.retain(|vote| vote.epoch != epoch && !vote.is_revocable);
        votes.push(new);
        votes.sort_by_key(|vote| vote.epoch);
    }

    fn grant(&self, state: &mut State, number: usize, flag: Flag) {
        let epoch = state.registrations[number].epoch;
        close(&mut state.registrations[number]);
        let votes = &mut state.regions[state.epochs[epoch].region].votes;
        for vote in votes.iter_mut().filter(|vote| vote.epoch == epoch) {
            vote.is_revocable &= !self.rules.on(Rule::R19Granted);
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
