//! The exploration: which states follow a state, and what has to hold in each. It starts from the initial state, or
//! from the end of a given sequence of steps, to be close to what it searches for.

use stateright::{Model, Property};

use crate::heal;
use crate::model::Action;
use crate::record::{Phase, Token};
use crate::scenario::Config;
use crate::search::is_meant;
use crate::state::State;

/// The bounds of a check, and its first state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct World {
    pub(crate) config: Config,
    pub(crate) start: State,
}

impl World {
    /// The world after some steps. Each step is the name of an action with as many of its first values as make it
    /// unambiguous. A step that ends with `...` is repeated as long as it is possible.
    ///
    /// # Panics
    ///
    /// If a step is impossible or ambiguous.
    pub(crate) fn after(config: Config, steps: &[&str]) -> World {
        let mut world = World { start: State::new(&config), config };
        for (at, step) in steps.iter().enumerate() {
            let (once, repeats) = step.strip_suffix(" ...").map_or((*step, false), |once| (once, true));
            match world.step(once) {
                Ok(next) => world.start = next,
                Err(others) => panic!("step {at}, {others}"),
            }
            while let (true, Ok(next)) = (repeats, world.step(once)) {
                world.start = next;
            }
        }
        world
    }

    /// The state after one step. The error lists the possible steps.
    fn step(&self, step: &str) -> Result<State, String> {
        let mut actions = Vec::new();
        self.actions(&self.start, &mut actions);
        let named = |action: Action| (format!("{action:?}"), self.next_state(&self.start, action));
        let possible: Vec<_> = actions.into_iter().map(named).filter(|(_, next)| next.is_some()).collect();
        let mut meant = possible.iter().filter(|(text, _)| is_meant(step, text));
        match (meant.next(), meant.next()) {
            (Some((_, Some(next))), None) => Ok(next.clone()),
            _ => {
                let texts: Vec<&str> = possible.iter().map(|(text, _)| text.as_str()).collect();
                Err(format!("{step} is not one of\n{}", texts.join("\n")))
            }
        }
    }
}

impl Model for World {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![self.start.clone()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let config = &self.config;
        config.client_actions(state, actions);
        for region in config.living(state) {
            config.region_actions(state, region, actions);
        }
        config.global_actions(state, actions);
        if state.left.lapses > 0 {
            let mut tokens: Vec<Token> = state
                .regions
                .iter()
                .flat_map(|region| region.leading().state.record.0.iter())
                .filter(|attempt| attempt.phase == Phase::InProgress)
                .map(|attempt| attempt.token)
                .filter(|token| !state.out.contains(token))
                .collect();
            tokens.sort();
            tokens.dedup();
            actions.extend(tokens.into_iter().map(|token| Action::LeaseRunsOut { token }));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        self.config.step(last, action)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("P1", |world: &World, state: &State| heal::one_valid_grant(&world.config, state)),
            Property::always("P2", |world: &World, state: &State| heal::second_is_known(&world.config, state)),
            Property::always("P2 flag", |World { config, .. }: &World, state: &State| {
                config.manual || config.local || config.changes || heal::second_is_flagged(state)
            }),
            Property::always("P3", |world: &World, state: &State| heal::replays_agree(&world.config, state)),
            Property::always("P3 epoch", |world: &World, state: &State| heal::answer_stays(&world.config, state)),
            Property::always("P4", |_: &World, state: &State| !state.unknown_returned),
            Property::always("P5", |world: &World, state: &State| heal::every_retry_ends(&world.config, state)),
            Property::always("P7", |world: &World, state: &State| {
                heal::switchover_leaves_no_doubt(&world.config, state)
            }),
        ]
    }
}
