//! Runs the checker on either model, and reports what it found.

use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use stateright::{Checker, HasDiscoveries, Model, UniformChooser};

/// A violated property, with the steps that lead to the violation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Broken {
    /// The name of the property, from P1 to P9.
    pub property: &'static str,
    /// The actions, in order.
    pub steps: Vec<String>,
}

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// Number of distinct states.
    pub states: usize,
    /// Length of the longest path.
    pub depth: usize,
    /// Whether all states within the bounds were explored.
    pub exhausted: bool,
    /// The duration of the check.
    pub took: Duration,
    /// The violated properties.
    pub broken: Vec<Broken>,
}

/// The order in which states are explored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Search {
    BreadthFirst,
    /// Random paths to their ends, always from the same seed. It reaches depths that the other cannot, and never all states.
    Random,
}

impl Search {
    /// Explores a model on one thread until it has seen all states, a property is violated, or it has generated `states`.
    pub(crate) fn run<M>(self, model: M, states: usize) -> Report
    where
        M: Model + Send + Sync + 'static,
        M::State: Hash + Clone + PartialEq + Send + Sync + 'static,
        M::Action: Debug + Clone + PartialEq,
    {
        let start = Watch::start();
        let checker = model.checker().threads(1).target_state_count(states).finish_when(HasDiscoveries::AnyFailures);
        match self {
            Search::BreadthFirst => report(&checker.spawn_bfs().join(), states, &start),
            Search::Random => report(&checker.spawn_simulation(0, UniformChooser).join(), states, &start),
        }
    }
}

/// Whether the words of a step are the first ones of an action's text, without the names of fields.
pub(crate) fn is_meant(step: &str, text: &str) -> bool {
    let words = text.split([' ', '(']).filter(|word| !word.ends_with(':'));
    let mut words = words.map(|word| word.trim_matches(|letter: char| !letter.is_alphanumeric()));
    let mut words = std::iter::from_fn(move || words.find(|word| !word.is_empty()));
    step.split(' ').all(|wanted| words.next() == Some(wanted))
}

fn report<M>(checker: &impl Checker<M>, states: usize, start: &Watch) -> Report
where
    M: Model<State: Clone + PartialEq, Action: Debug + Clone + PartialEq>,
{
    let broken = checker.discoveries().into_iter().map(|(property, path)| Broken {
        property,
        steps: path.into_actions().iter().map(|action| format!("{action:?}")).collect(),
    });
    Report {
        states: checker.unique_state_count(),
        depth: checker.max_depth(),
        exhausted: checker.state_count() < states,
        took: start.elapsed(),
        broken: broken.collect(),
    }
}

/// Measures the duration of a check, for its report only.
#[expect(clippy::disallowed_types, reason = "a check measures its own duration")]
struct Watch(std::time::Instant);

impl Watch {
    #[expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "a check measures its own duration")]
    fn start() -> Watch {
        Watch(std::time::Instant::now())
    }

    fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }
}
