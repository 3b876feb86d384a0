//! The scenarios of registration: the regions, what may happen how often, and the history that the search begins with.

use stateright::{Model, Property};

use super::choices::Step;
use super::properties;
use super::rule::{Rule, Rules};
use super::state::{Budget, Epoch, FORMER_HOME, Region, Replica, Set, State, Status};
use crate::search::{Report, Search, is_meant};

const THREE: Set = Set(0b0111);
const NOTHING: Budget = Budget {
    reserves: 0,
    pauses: 0,
    reverts: 0,
    ends: 0,
    drops: 0,
    releases: 0,
    expiries: 0,
    late_completes: 0,
    takeovers: 0,
    losses: 0,
    switchovers: 0,
};
const PLENTY: Budget = Budget {
    reserves: 6,
    pauses: 1,
    reverts: 0,
    ends: 5,
    drops: 4,
    releases: 3,
    expiries: 2,
    late_completes: 1,
    takeovers: 2,
    losses: 2,
    switchovers: 2,
};

/// Two homes, and a third region that only votes: a witness.
const BASE: Scenario = Scenario {
    name: "",
    regions: 3,
    homes: &[0, 1],
    candidates: Set(0b0011),
    is_switched: true,
    holds: false,
    next_voters: THREE,
    history: &[],
    budget: NOTHING,
    search: Search::BreadthFirst,
};

/// The bounds of a search. At first home *n* is in epoch *n*, and regions 0 to 2 are the voters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scenario {
    name: &'static str,
    regions: usize,
    /// The region that acts for each home at first.
    pub(super) homes: &'static [usize],
    /// The regions that may take over.
    pub(super) candidates: Set,
    /// Whether the former home has voters from the start.
    is_switched: bool,
    /// Whether the endpoint has `on_lapse = "hold"`.
    holds: bool,
    /// The voters that a planned switchover names.
    pub(super) next_voters: Set,
    /// Steps that have happened when the search begins. They count against the budget.
    history: &'static [&'static str],
    budget: Budget,
    search: Search,
}

impl Scenario {
    /// Every scenario. docs/internals/model.md says what each explores.
    pub const ALL: &[Scenario] = &[
        Scenario { name: "vote-rivals", homes: &[0, 1, 2], budget: Budget { reserves: 3, ..NOTHING }, ..BASE },
        Scenario { name: "vote-ends", budget: Budget { reserves: 3, ends: 1, drops: 1, ..NOTHING }, ..BASE },
        Scenario {
            name: "vote-again",
            history: &["Begin 0", "Vote 0 2", "Grant 0", "End 0", "Ship 0"],
            budget: Budget { reserves: 3, ends: 2, drops: 1, releases: 1, expiries: 1, ..NOTHING },
            ..BASE
        },
        Scenario {
            name: "vote-failover",
            homes: &[0],
            budget: Budget { reserves: 2, ends: 1, drops: 1, takeovers: 1, losses: 1, ..NOTHING },
            ..BASE
        },
        Scenario {
            name: "vote-lost",
            budget: Budget { reserves: 2, ends: 1, takeovers: 1, losses: 1, ..NOTHING },
            ..BASE
        },
        Scenario {
            name: "vote-late-tail",
            history: &[
                "Begin 0",
                "Vote 0 2",
                "Grant 0",
                "End 0",
                "TakeOver 0 1",
                "DeclareLost 0",
                "Begin 1",
                "Vote 1 2",
                "Grant 1",
            ],
            budget: Budget { reserves: 3, ends: 2, releases: 1, expiries: 1, takeovers: 1, losses: 1, ..NOTHING },
            ..BASE
        },
        Scenario {
            name: "vote-revoked",
            history: &["Begin 1", "Begin 0", "Vote 1 1", "Grant 1"],
            budget: Budget { reserves: 3, takeovers: 1, losses: 1, ..NOTHING },
            ..BASE
        },
        Scenario {
            name: "vote-next-life",
            history: &["Begin 0", "Vote 0 2", "Grant 0", "End 0", "Ship 0", "Expire 0", "Sweep"],
            budget: Budget { reserves: 3, ends: 2, expiries: 2, late_completes: 1, ..NOTHING },
            ..BASE
        },
        Scenario {
            name: "vote-old-record",
            history: &["Begin 0", "Vote 0 2", "Grant 0", "TakeOver 0 1", "Settle 0", "Expire 2", "Sweep"],
            budget: Budget { reserves: 3, ends: 1, expiries: 1, late_completes: 1, takeovers: 1, ..NOTHING },
            ..BASE
        },
        Scenario {
            name: "vote-switch",
            is_switched: false,
            budget: Budget { reserves: 2, takeovers: 1, losses: 1, switchovers: 1, ..NOTHING },
            ..BASE
        },
        Scenario {
            name: "vote-added",
            regions: 4,
            next_voters: Set(0b1111),
            budget: Budget { reserves: 2, switchovers: 2, ..NOTHING },
            ..BASE
        },
        Scenario {
            name: "vote-replaced",
            regions: 4,
            next_voters: Set(0b1110),
            budget: Budget { reserves: 2, takeovers: 1, losses: 1, switchovers: 2, ..NOTHING },
            ..BASE
        },
        Scenario {
            name: "vote-paused",
            history: &["Pause 1", "Begin 1", "Vote 1 2", "Begin 0", "Vote 2 1"],
            budget: Budget { reserves: 4, pauses: 1, takeovers: 1, losses: 1, ..NOTHING },
            ..BASE
        },
        Scenario {
            name: "vote-reverted",
            history: &["Begin 0", "End 0", "Ship 0"],
            budget: Budget { reserves: 3, reverts: 1, ends: 2, ..NOTHING },
            ..BASE
        },
        Scenario {
            name: "vote-newcomer",
            regions: 4,
            homes: &[0, 3],
            next_voters: Set(0b1110),
            history: &["Begin 0", "Vote 0 2", "Grant 0", "TakeOver 0 1", "DeclareLost 0", "Switchover 1"],
            budget: Budget { reserves: 2, ends: 1, takeovers: 1, losses: 1, switchovers: 2, ..NOTHING },
            ..BASE
        },
        Scenario {
            name: "vote-four",
            regions: 4,
            next_voters: Set(0b1111),
            history: &["Switchover 1", "TakeOver 0 1", "DeclareLost 0"],
            budget: Budget { reserves: 2, takeovers: 1, losses: 1, switchovers: 1, ..NOTHING },
            ..BASE
        },
        Scenario {
            name: "vote-two-lost",
            homes: &[0, 0],
            candidates: THREE,
            history: &["TakeOver 0 1", "TakeOver 1 2", "DeclareLost 0", "DeclareLost 1"],
            budget: Budget { reserves: 2, takeovers: 2, losses: 2, ..NOTHING },
            ..BASE
        },
        Scenario {
            name: "vote-hold",
            holds: true,
            history: &["Begin 0", "Vote 0 2", "Grant 0", "TakeOver 0 1"],
            budget: Budget { reserves: 3, ends: 1, releases: 2, takeovers: 1, losses: 1, ..NOTHING },
            ..BASE
        },
        Scenario {
            name: "vote-random-hold",
            holds: true,
            candidates: THREE,
            budget: Budget { reserves: 4, expiries: 0, switchovers: 0, ..PLENTY },
            search: Search::Random,
            ..BASE
        },
        Scenario {
            name: "vote-random",
            homes: &[0, 1, 2],
            candidates: THREE,
            budget: PLENTY,
            search: Search::Random,
            ..BASE
        },
        Scenario {
            name: "vote-random-voters",
            regions: 4,
            candidates: Set(0b1111),
            next_voters: Set(0b1110),
            budget: PLENTY,
            search: Search::Random,
            ..BASE
        },
        Scenario {
            name: "vote-random-switch",
            is_switched: false,
            candidates: THREE,
            budget: PLENTY,
            search: Search::Random,
            ..BASE
        },
    ];

    /// The name on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.name
    }

    /// Explores the scenario without some rules, on one thread, until it has seen all states, a property is violated, or
    /// it has generated `states`. It begins after the scenario's history and `steps`. A step is the name of an action
    /// with its first values, such as `Vote 0 2`; of several that fit, the one with the latest replica is taken.
    ///
    /// # Panics
    ///
    /// If a step is impossible.
    #[must_use]
    pub fn check(self, steps: &[&str], without: &[Rule], states: usize) -> Report {
        self.search.run(self.world(steps, without), states)
    }

    /// The same for one property, so that the violation of another does not end the search.
    ///
    /// # Panics
    ///
    /// If a step is impossible.
    #[must_use]
    pub fn check_for(self, property: &'static str, steps: &[&str], without: &[Rule], states: usize) -> Report {
        self.search.run(World { only: Some(property), ..self.world(steps, without) }, states)
    }

    pub(super) fn is_random(self) -> bool {
        self.search == Search::Random
    }

    fn world(self, steps: &[&str], without: &[Rule]) -> World {
        let mut world = World { bounds: self, rules: Rules::without(without), only: None, start: self.first_state() };
        for step in self.history.iter().chain(steps) {
            let possible = world.next_steps(&world.start);
            let Some((_, next)) = possible.iter().find(|(action, _)| is_meant(step, &format!("{action:?}"))) else {
                let actions: Vec<&Step> = possible.iter().map(|(action, _)| action).collect();
                panic!("{step} is not one of {actions:#?}");
            };
            world.start = next.clone();
        }
        world
    }

    fn first_state(self) -> State {
        let mut replica = Replica::default();
        replica.status[..self.homes.len()].fill(Status::Current);
        let epoch = |(home, region): (usize, &usize)| {
            let voters = if home == FORMER_HOME && !self.is_switched { Set::EMPTY } else { THREE };
            Epoch { home, region: *region, voters, stream: Vec::new() }
        };
        State {
            log: vec![replica],
            epochs: self.homes.iter().enumerate().map(epoch).collect(),
            regions: vec![Region::default(); self.regions],
            registrations: Vec::new(),
            grants: Vec::new(),
            sweep: None,
            left: self.budget,
            holds: self.holds,
        }
    }
}

/// A scenario with its rules and its first state.
pub(super) struct World {
    pub(super) bounds: Scenario,
    pub(super) rules: Rules,
    /// The one property to check. `None` for all.
    only: Option<&'static str>,
    start: State,
}

impl Model for World {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![self.start.clone()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        self.choices(state, steps);
    }

    fn next_state(&self, last: &State, step: Step) -> Option<State> {
        self.apply(last, step.action)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all().into_iter().filter(|property| self.only.is_none_or(|only| only == property.name)).collect()
    }
}
