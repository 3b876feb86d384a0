//! The steps of a `Reserve` on one node, and which comes next. The caller executes a step and reports what happened.
//! A step that has the outcome of the call, or finds that another node serves it, ends the call itself.
//!
//! ```text
//! Place ──▶ Route ──▶ Read ──▶ Grant
//!             ▲       │  ▲
//!             │       ▼  │ won
//!           Follow ◀── Ask
//! ```
//!
//! Steps and events carry two values of the caller, so that no step can run without them: `C` is the call as the leader
//! serves it, and `G` the grant that it would propose.

use crate::base::limits::MAX_RESERVE_RETRIES;
use crate::rules::multi_region::placement::Placement;
use crate::rules::multi_region::poll::{VoteFailure, VoteResult};
use crate::rules::multi_region::registration::Origin;

/// What a call does next.
#[derive(Debug, PartialEq, Eq)]
pub enum Step<C, G> {
    /// Choose the home from what this node knows.
    Place,
    /// Take the home that the voters have named.
    Follow(Origin),
    /// Find out who serves the key in this home.
    Route(Placement),
    /// Read the key, decide, and admit a new grant.
    Read(C),
    /// Ask the regions for their votes, under a new registration.
    Ask(C),
    /// Commit the grant, and revalidate it.
    Grant(C, G),
    /// Fail as definite.
    GiveUp(DeadEnd),
}

/// What a step has led to.
#[derive(Debug, PartialEq, Eq)]
pub enum Event<C, G> {
    /// The call has a home, and no route yet.
    Placed(Placement),
    /// The home or the epoch of the call no longer holds.
    Displaced,
    /// This node serves the call, and has found this.
    Served(C, Finding<G>),
}

/// What the leader knows of the key after a step.
#[derive(Debug, PartialEq, Eq)]
pub enum Finding<G> {
    /// Nothing: the call has just arrived, or has waited for another attempt.
    Unread,
    /// What it has read may have changed.
    Outdated,
    /// The key is free, and a grant needs a registration.
    Unregistered,
    /// The regions have voted.
    Voted(VoteResult),
    /// The key is free, and this grant may be proposed.
    Grantable(G),
}

/// Why a call ends without an outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeadEnd {
    /// Other commands on the key came first too often.
    Races,
    /// The regions know a later epoch of the home than this node.
    Superseded,
    /// The call gets no quorum.
    Votes(VoteFailure),
}

/// What a call has tried. It bounds every repetition.
#[derive(Debug, Default)]
pub struct Progress {
    /// Where the voters last said that the key is.
    named: Option<Origin>,
    was_superseded: bool,
    repeated_placements: u32,
    /// Since the call was routed, or has waited.
    repeated_reads: u32,
    /// Since the last read.
    repeated_asks: u32,
}

impl Progress {
    /// The step after an event. The first step of a call is [`Step::Place`].
    pub fn next_step<C, G>(&mut self, event: Event<C, G>) -> Step<C, G> {
        match event {
            Event::Placed(placement) => Step::Route(placement),
            Event::Displaced => self.place_again(DeadEnd::Races),
            Event::Served(call, Finding::Unread) => {
                self.repeated_reads = 0;
                Step::Read(call)
            }
            Event::Served(call, Finding::Outdated) => {
                repeat(&mut self.repeated_reads, Step::Read(call), DeadEnd::Races)
            }
            Event::Served(call, Finding::Unregistered) => {
                self.repeated_asks = 0;
                Step::Ask(call)
            }
            Event::Served(call, Finding::Voted(result)) => self.after_vote(call, result),
            Event::Served(call, Finding::Grantable(grant)) => Step::Grant(call, grant),
        }
    }

    fn after_vote<C, G>(&mut self, call: C, result: VoteResult) -> Step<C, G> {
        match result {
            // The voters may have raised doubt, and a grant is proposed right after its read (R15).
            VoteResult::Won(_) => repeat(&mut self.repeated_reads, Step::Read(call), DeadEnd::Races),
            VoteResult::Insist | VoteResult::Outdated => {
                repeat(&mut self.repeated_asks, Step::Ask(call), DeadEnd::Races)
            }
            VoteResult::Elsewhere(origin) => {
                let split = DeadEnd::Votes(VoteFailure::Split(origin.home.clone()));
                self.named = Some(origin);
                self.place_again(split)
            }
            VoteResult::Superseded if self.was_superseded => Step::GiveUp(DeadEnd::Superseded),
            // This node may have applied the later epoch by now.
            VoteResult::Superseded => {
                self.was_superseded = true;
                self.place_again(DeadEnd::Superseded)
            }
            VoteResult::Failed(failure) => Step::GiveUp(DeadEnd::Votes(failure)),
        }
    }

    fn place_again<C, G>(&mut self, otherwise: DeadEnd) -> Step<C, G> {
        let step = self.named.clone().map_or(Step::Place, Step::Follow);
        repeat(&mut self.repeated_placements, step, otherwise)
    }
}

/// Counts the repetition of a step, and gives up at the limit.
fn repeat<C, G>(count: &mut u32, step: Step<C, G>, otherwise: DeadEnd) -> Step<C, G> {
    *count = count.saturating_add(1);
    if *count < MAX_RESERVE_RETRIES { step } else { Step::GiveUp(otherwise) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{Epoch, HomeId};
    use crate::rules::multi_region::registration::Agreement;

    #[test]
    fn every_repetition_ends_with_its_own_reason() {
        let home = HomeId::parse("eu").unwrap();
        let elsewhere = VoteResult::Elsewhere(Origin { home: home.clone(), key_epoch: Epoch::FIRST });
        for (result, tries, end) in [
            (VoteResult::Won(Agreement::default()), MAX_RESERVE_RETRIES, DeadEnd::Races),
            (VoteResult::Outdated, MAX_RESERVE_RETRIES, DeadEnd::Races),
            (elsewhere, MAX_RESERVE_RETRIES, DeadEnd::Votes(VoteFailure::Split(home))),
            (VoteResult::Superseded, 2, DeadEnd::Superseded),
            (VoteResult::Failed(VoteFailure::TooFew), 1, DeadEnd::Votes(VoteFailure::TooFew)),
        ] {
            let mut progress = Progress::default();
            let mut next = || progress.next_step::<(), ()>(Event::Served((), Finding::Voted(result.clone())));
            assert!((1..tries).all(|_| !matches!(next(), Step::GiveUp(_))), "{result:?}");
            assert_eq!(next(), Step::GiveUp(end));
        }
    }
}
