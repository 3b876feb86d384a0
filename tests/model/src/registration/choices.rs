//! The actions that are possible in a state. A refusal changes nothing, so it is no action.

use std::fmt;

use super::bridge;
use super::holding;
use super::rule::Rule;
use super::scenario::World;
use super::state::{FORMER_HOME, Flag, MAX_EPOCHS, MAX_REGIONS, Quorum, Replica, Set, State, Status, Vote, Yes};
use super::voting::Leader;

/// An entry of a regional log or of the global log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Action {
    /// The acting region commits its own vote, and sends the requests.
    Begin {
        epoch: usize,
        yes: Yes,
        quorum: Quorum,
    },
    /// The acting region reads and takes a number. Its own vote is committed later, or never.
    Pause {
        epoch: usize,
        yes: Yes,
        quorum: Quorum,
        position: usize,
    },
    /// The own vote of a paused registration reaches apply.
    Resume {
        registration: usize,
    },
    /// A paused registration reads again and keeps its number, which `R18Renumber` forbids.
    Reread {
        registration: usize,
        yes: Yes,
        quorum: Quorum,
    },
    /// The acting region's data goes back in time, and it uses the number of an ended registration again. The other
    /// regions have applied the end.
    Revert {
        registration: usize,
        yes: Yes,
        quorum: Quorum,
    },
    Vote {
        registration: usize,
        region: usize,
        yes: Yes,
    },
    Grant {
        registration: usize,
        flag: Flag,
    },
    /// A grant without a registration, as before the switch.
    GrantFixed {
        epoch: usize,
        flag: Flag,
    },
    /// The acting region records a grant that a lost epoch may have made.
    Presume {
        epoch: usize,
        lost: usize,
    },
    /// Ends this registration and the earlier ones of its epoch.
    End {
        registration: usize,
    },
    Drop {
        region: usize,
        epochs: Set,
        floor: usize,
    },
    Release {
        grant: usize,
        epoch: usize,
    },
    /// A `Complete` with a token from an earlier life of the key.
    CompleteLate {
        grant: usize,
        epoch: usize,
    },
    Discard {
        region: usize,
        floor: usize,
    },
    /// The regional `Sweep`, which ends the key's life, and the proposal of the global one.
    Expire {
        epoch: usize,
        grants: Set,
    },
    Sweep,
    Ship {
        epoch: usize,
        up_to: usize,
    },
    TakeOver {
        epoch: usize,
        region: usize,
    },
    /// The seal, the rest of the stream, and a planned `TakeOver` by the same region with the scenario's next voters.
    Switchover {
        epoch: usize,
    },
    /// The seal, the rest of the stream, and `Settle`.
    Settle {
        epoch: usize,
    },
    DeclareLost {
        epoch: usize,
    },
}

/// An action, with the number of entries that its leader's replica has to be behind for it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) action: Action,
    behind: usize,
}

impl fmt::Debug for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.behind {
            0 => write!(formatter, "{:?}", self.action),
            behind => write!(formatter, "{:?}, replica {behind} behind", self.action),
        }
    }
}

impl World {
    pub(super) fn choices(&self, state: &State, steps: &mut Vec<Step>) {
        for epoch in state.epoch_numbers() {
            for leader in Leader::acting(state, self.rules, epoch) {
                reserves(&leader, epoch, steps);
                reused_numbers(&leader, epoch, steps);
                grants(&leader, epoch, steps);
                holding::presumptions(&leader, epoch).for_each(|action| offer(&leader, action, steps));
                key_calls(&leader, epoch, steps);
                removals(&leader, epoch, steps);
            }
            self.global_entries(state, epoch, steps);
        }
        for region in 0..state.regions.len() {
            for leader in Leader::all(state, self.rules, region) {
                votes(&leader, steps);
            }
        }
        let latest = state.latest();
        for (number, registration) in state.registrations.iter().enumerate() {
            if registration.paused.is_some() {
                steps.push(Step { action: Action::Resume { registration: number }, behind: 0 });
            }
            if state.left.ends > 0 && !state.has_ended(number) && latest.status[registration.epoch] != Status::Settled {
                steps.push(Step { action: Action::End { registration: number }, behind: 0 });
            }
        }
        if state.sweep.is_some() {
            steps.push(Step { action: Action::Sweep, behind: 0 });
        }
    }

    fn global_entries(&self, state: &State, epoch: usize, steps: &mut Vec<Step>) {
        let mut offer = |action| steps.push(Step { action, behind: 0 });
        let (latest, own) = (state.latest(), &state.epochs[epoch]);
        for up_to in (usize::from(latest.watermarks[epoch]) + 1..=own.stream.len()).rev() {
            offer(Action::Ship { epoch, up_to });
        }
        match latest.status[epoch] {
            Status::Current if state.epochs.len() < MAX_EPOCHS => {
                let candidates = self.bounds.candidates.iter().filter(|region| *region != own.region);
                for region in candidates.filter(|_| state.left.takeovers > 0) {
                    offer(Action::TakeOver { epoch, region });
                }
                let is_drained = state.epochs_of(own.home).all(|other| latest.status[other] != Status::Ended);
                if state.left.switchovers > 0 && is_drained {
                    offer(Action::Switchover { epoch });
                }
            }
            Status::Ended | Status::Lost => {
                offer(Action::Settle { epoch });
                if state.left.losses > 0 && latest.status[epoch] == Status::Ended {
                    offer(Action::DeclareLost { epoch });
                }
            }
            Status::NotBegun | Status::Current | Status::Settled => {}
        }
    }
}

/// Adds a leader's action, unless one with a later replica has the same.
fn offer(leader: &Leader<'_>, action: Action, steps: &mut Vec<Step>) {
    if steps.iter().all(|step| step.action != action) {
        steps.push(Step { action, behind: leader.state.log.len() - 1 - leader.position });
    }
}

fn reserves(leader: &Leader<'_>, epoch: usize, steps: &mut Vec<Step>) {
    let own = &leader.state.epochs[epoch];
    if leader.state.left.reserves == 0 {
        return;
    }
    if leader.registers(epoch)
        && let Some(yes) = leader.ballot(own.home, epoch, Some(leader.state.registrations.len()))
    {
        let quorum = leader.quorum(epoch);
        offer(leader, Action::Begin { epoch, yes, quorum }, steps);
        if leader.state.left.pauses > 0 {
            offer(leader, Action::Pause { epoch, yes, quorum, position: leader.position }, steps);
        }
    }
    let is_fixed = own.home == FORMER_HOME && (own.voters == Set::EMPTY || !leader.on(Rule::R20Fixed));
    let is_exempt = leader.replica.record.is_some() && !leader.on(Rule::R18Every);
    if let (true, Some(flag)) =
        (is_fixed || is_exempt, leader.flag(epoch, Yes { oldest: 0, flags: false, earlier: Set::EMPTY, read_at: 0 }))
    {
        offer(leader, Action::GrantFixed { epoch, flag }, steps);
    }
}

/// Own votes under a number that was taken before the read.
fn reused_numbers(leader: &Leader<'_>, epoch: usize, steps: &mut Vec<Step>) {
    let state = leader.state;
    let own = &state.epochs[epoch];
    for (registration, old) in state.registrations.iter().enumerate().filter(|(_, old)| old.epoch == epoch) {
        let ballot = || leader.ballot(own.home, epoch, Some(registration));
        if old.paused.is_some()
            && old.quorum.is_some()
            && !leader.on(Rule::R18Renumber)
            && let Some(yes) = ballot()
        {
            offer(leader, Action::Reread { registration, yes, quorum: leader.quorum(epoch) }, steps);
        }
        let has_ended = || registration < own.ended_below(state.latest().watermarks[epoch].into());
        if state.left.reverts > 0
            && has_ended()
            && let Some(yes) = ballot()
        {
            offer(leader, Action::Revert { registration, yes, quorum: leader.quorum(epoch) }, steps);
        }
    }
}

fn grants(leader: &Leader<'_>, epoch: usize, steps: &mut Vec<Step>) {
    let state = leader.state;
    // The leader that began a registration decides on it, and its own replica never goes back.
    if !leader.registers(epoch) {
        return;
    }
    for (number, registration) in state.registrations.iter().enumerate() {
        let Some(quorum) = registration.quorum.filter(|_| registration.epoch == epoch) else { continue };
        let redeemed = bridge::redeem(&state.regions[leader.region].votes, state.vote_for(number, leader.region));
        if registration.paused.is_some() || (redeemed.is_none() && leader.on(Rule::R18OwnVote)) {
            continue;
        }
        let agreed: Set = (0..MAX_REGIONS).filter(|region| registration.answers[*region].is_some()).collect();
        // Any answer but the region's own may be lost.
        for received in agreed.subsets().filter(|received| received.has(leader.region)) {
            let answers: [_; MAX_REGIONS] =
                std::array::from_fn(|region| registration.answers[region].filter(|_| received.has(region)));
            if let Some(flag) = leader.decide(epoch, quorum, answers)
                && holding::may_grant(leader, epoch, answers)
            {
                offer(leader, Action::Grant { registration: number, flag }, steps);
            }
        }
    }
}

fn votes(leader: &Leader<'_>, steps: &mut Vec<Step>) {
    let Leader { state, region, position, .. } = *leader;
    for (number, registration) in state.registrations.iter().enumerate() {
        let requester = &state.epochs[registration.epoch];
        let is_asked = requester.region != region && registration.paused.is_none();
        if is_asked && let Some(yes) = leader.ballot(requester.home, registration.epoch, Some(number)) {
            offer(leader, Action::Vote { registration: number, region, yes }, steps);
        }
    }
    if state.left.drops == 0 {
        return;
    }
    let dead = |leader: &Leader<'_>| -> Set {
        let live = leader.live_votes();
        state.regions[region].votes.iter().filter(|vote| !live.contains(vote)).map(|vote| vote.epoch).collect()
    };
    let epochs = dead(leader);
    if epochs == Set::EMPTY {
        return;
    }
    // A higher floor for the same votes only leaves fewer leaders.
    if Leader::all(state, leader.rules, region).all(|other| other.position >= position || dead(&other) != epochs) {
        offer(leader, Action::Drop { region, epochs, floor: position }, steps);
    }
}

/// Calls with a token, which go to the token's home.
fn key_calls(leader: &Leader<'_>, epoch: usize, steps: &mut Vec<Step>) {
    let (state, home) = (leader.state, leader.state.epochs[epoch].home);
    if state.regions[leader.region].record.is_some_and(|record| record.home != home) {
        return;
    }
    for (number, grant) in state.grants.iter().enumerate() {
        if grant.is_released || grant.epoch > epoch || state.home_of(number) != home {
            continue;
        }
        if state.left.late_completes > 0 && grant.is_expired {
            offer(leader, Action::CompleteLate { grant: number, epoch }, steps);
        }
        if state.left.releases > 0
            && !grant.is_expired
            && leader.executed(home).has(number)
            && holding::may_release(state, grant)
        {
            offer(leader, Action::Release { grant: number, epoch }, steps);
        }
    }
}

/// R15, and the removal of another home's regional record (R21).
fn removals(leader: &Leader<'_>, epoch: usize, steps: &mut Vec<Step>) {
    let Leader { state, region, replica, .. } = *leader;
    let home = state.epochs[epoch].home;
    let is_replicated = |home: usize, replica: &Replica| {
        state.epochs_of(home).all(|own| state.epochs[own].region != region || state.is_merged(own, replica))
    };
    if let (Some(record), Some(known)) = (replica.record, leader.merged()) {
        let key_epoch = if leader.registers(epoch) { known.oldest } else { 0 };
        let is_final = record.home == home && is_replicated(home, replica) && !leader.is_in_doubt(epoch, key_epoch);
        if is_final && state.left.expiries > 0 && state.sweep.is_none() {
            offer(leader, Action::Expire { epoch, grants: record.grants }, steps);
        }
    }
    let Some(old) = state.regions[region].record.filter(|record| record.home != home) else { return };
    let is_trace = |vote: Vote| !vote.is_revocable && vote.home == old.home;
    let has_vote = leader.live_votes().into_iter().any(is_trace) && leader.on(Rule::R21Voted);
    let has_record = replica.record.is_some_and(|record| record.home == old.home) && leader.on(Rule::R21Merged);
    if leader.registers(epoch) && is_replicated(old.home, &state.latest()) && !has_vote && !has_record {
        offer(leader, Action::Discard { region, floor: leader.position }, steps);
    }
}
