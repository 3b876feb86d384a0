//! P5 for a client: once the faults are over, its retries of the key end in a grant, whichever region it calls.
//!
//! Each retry takes the product's steps, with its placement, routes, ballots and results. It leaves votes, which the
//! next retry meets. This file only stands in for the network and the router.

use std::collections::BTreeMap;
use std::rc::Rc;

use holdfast::base::ids::{Epoch, HomeId, RegionName};
use holdfast::rules::multi_region::electorate::{KeyMode, Majority, Quorum};
use holdfast::rules::multi_region::placement::{PlaceView, Placement, RegionalTrace};
use holdfast::rules::multi_region::poll::{Tally, VoteFailure, VoteResult};
use holdfast::rules::multi_region::registration::{Ballot, KeyKnowledge, MergedTrace, Origin, Purpose, VoteRequest};
use holdfast::rules::multi_region::route::{Deployment, NodeRole, Route, RouteView, SharedHome, route_served};
use holdfast::rules::multi_region::state::{EarlierEpochs, Home};
use holdfast::rules::multi_region::steps::{Event, Finding, Progress, Step};
use holdfast::rules::multi_region::vote_table::{CastVote, VoteTable};
use holdfast::rules::policy::Consistency;

use super::bridge::{self, Epochs, HOMES, KEY, Merged};
use super::rule::{Rule, Rules};
use super::scenario::World;
use super::state::{FORMER_HOME, Set, State, Status, Vote};
use super::voting::Leader;
use crate::product::{Cache, NAMES};

/// The first try meets the votes from the time of the faults, and the second those of the first.
const TRIES: usize = 3;
/// On random paths few states heal to the same cluster, so the cache does not help, and only a sample is checked.
const SAMPLED_ONE_IN: u64 = 16;
static SAMPLER: ahash::RandomState = ahash::RandomState::with_seeds(1, 2, 3, 4);

/// A cluster after its faults: each ended epoch is settled or lost, and all other streams are merged.
#[derive(PartialEq, Eq, Hash)]
struct Healed {
    rules: Rules,
    epochs: Epochs,
    merged: Option<Merged>,
    /// The regions that respond.
    alive: Set,
    /// The live votes of each region, all with the first number.
    votes: Vec<Vec<Vote>>,
    /// The home and the first epoch of each region's record.
    records: Vec<Option<(usize, usize)>>,
}

/// When a client retries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    /// While the votes of its last try are live.
    Fast,
    /// After they have ended.
    Slow,
}

/// The regions as the product stores them, while one client retries.
#[derive(Clone)]
struct Cluster<'a> {
    healed: &'a Healed,
    homes: Rc<BTreeMap<HomeId, Home>>,
    merged: MergedTrace,
    tables: Vec<VoteTable>,
    next_number: u64,
}

/// A call on the leader that serves it.
struct Served {
    placement: Placement,
    epoch: Epoch,
    has_won: bool,
}

/// How a call ends in one region.
enum Reply {
    Granted,
    ToRegion(RegionName),
    Failed,
}

pub(super) fn is_granted_everywhere(world: &World, state: &State) -> bool {
    thread_local!(static CACHE: Cache<Healed, bool> = Cache::new());
    let answer = |healed: &Healed| {
        let cluster = Cluster {
            healed,
            homes: healed.epochs.to_homes(),
            merged: bridge::merged_to(healed.merged),
            tables: healed.votes.iter().map(|votes| bridge::table(votes)).collect(),
            next_number: 2,
        };
        healed.alive.iter().all(|region| match cluster.clone().failures_before_grant(region, Pace::Fast) {
            Some(0) => true,
            Some(_) => cluster.clone().failures_before_grant(region, Pace::Slow).is_some(),
            None => false,
        })
    };
    let is_due = |healed: &Healed| !world.bounds.is_random() || SAMPLER.hash_one(healed).is_multiple_of(SAMPLED_ONE_IN);
    heal(world, state).filter(is_due).is_none_or(|healed| CACHE.with(|cache| cache.get(healed, answer)))
}

/// `None` if the key is not registered yet, or a stream is refused.
fn heal(world: &World, state: &State) -> Option<Healed> {
    let replica = &state.epoch_numbers().try_fold(state.latest(), |replica, epoch| match replica.status[epoch] {
        Status::Current => world.ship(state, replica, epoch, state.epochs[epoch].stream.len()),
        Status::Ended => world.settle(state, replica, epoch),
        Status::NotBegun | Status::Lost | Status::Settled => Some(replica),
    })?;
    let leader = |region| Leader { state, rules: world.rules, region, position: state.log.len(), replica };
    let epochs = Some(leader(0).epochs()).filter(|epochs| epochs.key_mode() != KeyMode::Fixed)?;
    let regions = || 0..state.regions.len();
    let has_epoch = |region: usize, status| {
        state.epoch_numbers().any(|epoch| state.epochs[epoch].region == region && replica.status[epoch] == status)
    };
    // A region with a lost epoch stays away, unless the cluster needs it.
    let left = regions().filter(|region| has_epoch(*region, Status::Current) || !has_epoch(*region, Status::Lost));
    let left: Set = left.collect();
    let alive = if epochs.quorum().majority(left) == Majority::Missing { regions().collect() } else { left };
    let votes = |region| leader(region).live_votes().into_iter().map(|vote| Vote { first: 0, number: 0, ..vote });
    let record = |region: usize| {
        let record = state.regions[region].record?;
        Some((record.home, record.grants.iter().map(|grant| state.grants[grant].epoch).min()?))
    };
    Some(Healed {
        rules: world.rules,
        epochs,
        merged: leader(0).merged(),
        alive,
        votes: regions().map(|region| votes(region).collect()).collect(),
        records: regions().map(record).collect(),
    })
}

impl Cluster<'_> {
    /// How many calls to a region fail before one is granted. `None` if all do.
    fn failures_before_grant(mut self, region: usize, pace: Pace) -> Option<usize> {
        (0..TRIES).find(|_| {
            let before = self.next_number;
            if self.call(region) {
                return true;
            }
            for voting in Rc::make_mut(&mut self.homes).values_mut().filter_map(|home| home.voting.as_mut()) {
                voting.ended_below = if pace == Pace::Fast { before } else { self.next_number };
            }
            false
        })
    }

    /// Whether a call is granted. As the router does, it goes to each region once.
    fn call(&mut self, mut region: usize) -> bool {
        let mut asked = Set::EMPTY;
        while !asked.has(region) {
            asked = asked.with(region);
            region = match self.reserve(region) {
                Reply::Granted => return true,
                Reply::Failed => return false,
                Reply::ToRegion(name) => NAMES.iter().position(|known| *known == name).expect("the model has named it"),
            };
        }
        false
    }

    /// The steps of a `Reserve` in one region. Every grant of the key has lapsed, so the key is free.
    fn reserve(&mut self, region: usize) -> Reply {
        let mut progress = Progress::default();
        let mut step: Step<Served, ()> = Step::Place;
        loop {
            let event = match step {
                Step::Place => Event::Placed(self.place(region, None)),
                Step::Follow(origin) => Event::Placed(self.place(region, Some(&origin))),
                Step::Route(placement) => match self.route(region, &placement.home) {
                    Ok(epoch) => Event::Served(Served { placement, epoch, has_won: false }, Finding::Unread),
                    Err(reply) => return reply,
                },
                Step::Read(served) if served.has_won => Event::Served(served, Finding::Grantable(())),
                Step::Read(served) => Event::Served(served, Finding::Unregistered),
                Step::Ask(mut served) => {
                    let result = self.ask(region, &served);
                    result.add_to(&mut served.placement.past);
                    served.has_won = matches!(result, VoteResult::Won(_));
                    Event::Served(served, Finding::Voted(result))
                }
                // Another call on the key may arrive during every round trip, and must not revoke the own vote.
                Step::Grant(served, ()) if self.place(region, None).home == served.placement.home => {
                    return Reply::Granted;
                }
                Step::Grant(..) | Step::GiveUp(_) => return Reply::Failed,
            };
            step = progress.next_step(event);
        }
    }

    fn known(&self, region: usize) -> KeyKnowledge<'_> {
        KeyKnowledge { votes: self.tables[region].of(&KEY), homes: &self.homes, merged: &self.merged }
    }

    fn place(&self, region: usize, named: Option<&Origin>) -> Placement {
        let mut votes = self.tables[region].of(&KEY).to_vec();
        votes.retain(|vote| !vote.is_revocable || self.healed.rules.on(Rule::R18Join));
        let homes = self.without_lost_voters();
        let known = KeyKnowledge { votes: &votes, homes: homes.as_ref().unwrap_or(&self.homes), merged: &self.merged };
        let regional = self.healed.records[region]
            .map(|(home, first)| RegionalTrace { home: &HOMES[home], first_epoch: Some(bridge::epoch_to(first)) });
        let view = PlaceView { me: &NAMES[region], known, regional, hidden: EarlierEpochs::Settled };
        view.place(named, || HOMES[FORMER_HOME].clone())
    }

    /// Without `R18OneHop`, the homes in which no lost epoch seems to have votes.
    fn without_lost_voters(&self) -> Option<BTreeMap<HomeId, Home>> {
        let mut homes = (!self.healed.rules.on(Rule::R18OneHop)).then(|| BTreeMap::clone(&self.homes))?;
        homes.values_mut().flat_map(|home| &mut home.ended).for_each(|ended| ended.voting = None);
        Some(homes)
    }

    /// The epoch in which the region serves a home, or else its reply.
    fn route(&self, region: usize, home: &HomeId) -> Result<Epoch, Reply> {
        let home = &self.homes[home];
        let deployment = Deployment::Multi(SharedHome {
            me: &NAMES[region],
            home: Some(home),
            redirect_to: None,
            has_local_grants: false,
            has_lease_holder: true,
            consistency: Consistency::Home,
        });
        let view = RouteView { role: NodeRole::Leader, open: Some(home.epoch), deployment, records: None };
        #[expect(clippy::wildcard_enum_match_arm, reason = "any other route is a failure in a healed cluster")]
        match route_served(&view, None) {
            Route::GrantHere { scope, .. } => Ok(scope.epoch()),
            Route::ToRegion(acting) => Err(Reply::ToRegion(acting)),
            _ => Err(Reply::Failed),
        }
    }

    fn ask(&mut self, region: usize, Served { placement, epoch, .. }: &Served) -> VoteResult {
        let purpose = Purpose::Register { number: self.next_number };
        self.next_number += 1;
        let request = placement.past.request(placement.home.clone(), *epoch, purpose);
        let mut tally = Tally::default();
        tally.count(&NAMES[region], self.vote(region, &request, true));
        if !tally.agreed.is_empty() {
            let voters = Set(self.healed.epochs.voters.iter().fold(0, |all, voters| all | voters));
            for other in self.healed.alive.iter().filter(|other| *other != region && voters.has(*other)) {
                tally.count(&NAMES[other], self.vote(other, &request, false));
            }
        }
        let majority = Quorum::new(self.homes.values()).majority(&tally.agreed);
        let result = tally.result(majority, &NAMES[region], &request, &self.known(region));
        let reason_to_stay = match result {
            VoteResult::Won(_) => (majority == Majority::ExceptLost).then_some(Rule::R18StayFlagged),
            VoteResult::Insist => Some(Rule::R18Insist),
            VoteResult::Failed(VoteFailure::Split(_)) => Some(Rule::R18StaySplit),
            VoteResult::Elsewhere(_) | VoteResult::Outdated | VoteResult::Superseded | VoteResult::Failed(_) => None,
        };
        let follows = reason_to_stay.is_some_and(|rule| !self.healed.rules.on(rule));
        tally.elsewhere().filter(|_| follows).cloned().map_or(result, VoteResult::Elsewhere)
    }

    fn vote(&mut self, region: usize, request: &VoteRequest, is_own: bool) -> Ballot {
        let ballot = self.known(region).ballot(request, |_| false);
        if let (Ballot::Yes(_), Some(vote)) = (&ballot, request.vote(is_own)) {
            let expected = self.tables[region].of(&KEY).to_vec();
            let is_cast = self.tables[region].cast(&CastVote { key: KEY.clone(), vote, expected, read_at: 0 });
            assert!(is_cast, "no vote has changed since the read");
        }
        ballot
    }
}
