//! What both models need to call the product: its names, its homes, and a cache of its answers.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::Hash;
use std::sync::LazyLock;

use ahash::AHashMap;
use holdfast::base::ids::{Epoch, RegionName};
use holdfast::rules::multi_region::Home;

/// A cache is emptied at this many answers, which bounds the memory of a long search.
const MAX_ANSWERS: usize = 1 << 16;

/// The names of the regions by number, in ascending order. The homes have the same.
pub(crate) static NAMES: LazyLock<[RegionName; 4]> =
    LazyLock::new(|| ["r0", "r1", "r2", "r3"].map(|name| RegionName::parse(name).expect("the name is valid")));

/// The answers of a pure function. Tests build the product with little optimisation, and a search asks it the same
/// questions millions of times.
pub(crate) struct Cache<Q, A>(RefCell<AHashMap<Q, A>>);

impl<Q: Hash + Eq, A: Clone> Cache<Q, A> {
    pub(crate) fn new() -> Self {
        Self(RefCell::default())
    }

    /// `answer` is no closure, so it can depend on nothing but the question.
    pub(crate) fn get(&self, question: Q, answer: fn(&Q) -> A) -> A {
        let mut answers = self.0.borrow_mut();
        if answers.len() >= MAX_ANSWERS {
            answers.clear();
        }
        answers.entry(question).or_insert_with_key(answer).clone()
    }
}

/// A home without earlier epochs and voters, for which every region may act.
pub(crate) fn home(acting: usize, epoch: Epoch) -> Home {
    Home {
        epoch,
        acting: NAMES[acting].clone(),
        incarnation: 0,
        lost: None,
        renewal: 0,
        renewed_in: None,
        lease_ms: 0,
        ended: Vec::new(),
        global_since: None,
        horizon_ms: None,
        order: NAMES.to_vec(),
        incarnations: BTreeMap::new(),
        voting: None,
    }
}
