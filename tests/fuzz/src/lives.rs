//! Histories for the pure core, read from text with one step a line, and the invariants that they have to keep.
//!
//! A line is a letter for the step, and one character for each of its numbers: `0` to `9`, then `a` to `z`. A missing
//! number is 0, and one that is too large wraps around. So most changes of a text give another history, and a line
//! means the same at any place. Lines with an unknown letter, such as `#`, are ignored.

use std::slice::Iter;

use holdfast::rules::reservation::command::Doubt;
use holdfast::rules::reservation::record::{GrantTerms, OnLapse};

use crate::multi_region::history::{self, REGIONS, What};
use crate::multi_region::invariants::{self, AMPLE, TIGHT};
use crate::multi_region::round_trip::checked_core;
use crate::multi_region::system::{self, Without, properties as laws};
use crate::properties::{self, Check};
use crate::steps::{Ask, CLAIM_SCOPES, KEYS, Known, Named, Step};
use crate::world::CORE;

/// Checks a history of a few keys in one partition of a region: the invariants hold, and the reference implementation
/// agrees.
///
/// # Panics
/// If a check fails, with the history.
pub fn partition(text: &[u8]) {
    let steps = read(text, properties::STEPS, step_of_partition);
    for check in [Check::Invariants, Check::Reference] {
        if let Err(why) = properties::live(CORE, check, &steps) {
            panic!("{check:?}: {why}\n{}", properties::story(CORE, &steps));
        }
    }
}

/// Checks a history of one home: three regions write streams, and the global group merges them. The invariants hold,
/// and every command and decision is the same after encoding and decoding.
///
/// # Panics
/// If a check fails, with the steps.
pub fn homes(text: &[u8]) {
    let steps = read(text, invariants::STEPS, step_of_home);
    for limits in [AMPLE, TIGHT] {
        if let Err(why) = invariants::live(checked_core, limits, &steps) {
            panic!("{why}\n{limits:?}\n{steps:#?}");
        }
    }
}

/// Checks a history of one key in two regions and the global group: no second execution is unflagged, and no answer is
/// lost.
///
/// # Panics
/// If a check fails, with the steps.
pub fn regions(text: &[u8]) {
    let steps = read(text, laws::STEPS, step_of_system);
    for kind in laws::KINDS {
        if let Some(why) = laws::live(Without::Nothing, kind, &steps, false) {
            panic!("{why}\n{kind:?}\n{steps:#?}");
        }
    }
}

fn step_of_partition(letter: u8, line: &mut Numbers<'_>) -> Option<Step> {
    match letter {
        b's' => return Some(Step::Sweep { key: line.place(KEYS.len()) }),
        b't' => return Some(Step::Pass { ms: line.of([1, 99, 100, 2_001]) }),
        b'z' => return Some(Step::Seal),
        b'o' => return Some(Step::Open),
        _ => {}
    }
    let key = line.place(KEYS.len());
    let ask = match letter {
        b'r' => Ask::Reserve {
            request: line.below(3),
            nonce: line.perhaps(3),
            terms: GrantTerms {
                on_lapse: line.of([OnLapse::Hold, OnLapse::Regrant]),
                retention_ms: line.of([100, 2_000]),
                policy_revision: line.of([0, 1]),
                lease_ms: 1_000,
            },
            doubt: line.of([Doubt::Settled, Doubt::Lost, Doubt::UnsettledFailClosed, Doubt::UnsettledFailOpen]),
            known: line.of([Known::Right, Known::Nothing, Known::Stale]),
        },
        b'c' => Ask::Complete { token: named(line), envelope: line.below(6), retention_ms: line.of([None, Some(500)]) },
        b'b' => Ask::Release { token: named(line) },
        b'e' => Ask::Extend { token: named(line), lease_ms: line.of([50, 1_000]) },
        b'p' => Ask::Checkpoint { token: named(line), name: line.below(3) },
        b'w' => Ask::Claim {
            nonce: line.perhaps(3),
            lease_ms: line.of([None, Some(50), Some(1_000)]),
            scope: line.of(CLAIM_SCOPES),
        },
        b'v' => Ask::Resolve { token: named(line), executed: line.perhaps(6) },
        b'l' => Ask::Lapse { token: named(line), older_by: line.of([0, 1]) },
        b'u' => Ask::Void { token: named(line) },
        _ => return None,
    };
    Some(Step::Ask { key, behind: line.flag(), ask })
}

/// A token: one of the last four grants, or one that was not issued here.
fn named(line: &mut Numbers<'_>) -> Named {
    match line.below(9) {
        back @ 0..=3 => Named::Issued(back.into()),
        foreign @ 4..=6 => Named::Foreign(u64::from(foreign - 4)),
        ahead => Named::Ahead(u64::from(ahead - 7)),
    }
}

fn step_of_home(letter: u8, line: &mut Numbers<'_>) -> Option<history::Step> {
    use history::Step;
    let most = REGIONS.len();
    Some(match letter {
        b'w' => Step::Write {
            region: line.place(most),
            key: line.place(3),
            what: line.of([What::Grant, What::Complete, What::Lapse, What::Release]),
            pick: line.place(8),
            flagged: line.flag(),
            local: line.flag(),
        },
        b'z' => Step::Seal { region: line.place(most) },
        b'o' => Step::Open { region: line.place(most) },
        b's' => Step::Ship {
            stream: line.place(6),
            count: 1 + line.place(5),
            back: line.below(4).into(),
            skip: line.flag(),
        },
        b'a' => Step::Again { message: line.place(36) },
        b'n' => Step::Renew { region: line.place(most), lease_ms: line.of([9_000, 10_000, 20_000]) },
        b't' => Step::TakeOver {
            region: line.place(most),
            how: line.below(4),
            global: line.flag(),
            stale: line.below(2).into(),
        },
        b'e' => Step::Settle { epoch: line.epoch(4) },
        b'l' => Step::Lost { epoch: line.epoch(4) },
        b'r' => Step::Retire { epoch: line.epoch(4) },
        b'b' => Step::Restore { region: line.place(most) },
        b'x' => Step::Sweep { region: line.place(4 * most) },
        b'k' => Step::Take { task: line.place(9), worker: line.place(2) },
        b'c' => Step::Close { task: line.place(9), worker: line.place(2), undone: line.flag() },
        b'p' => Step::Prune,
        b'd' => Step::Pass { ms: line.of([1, 1_001, 36_000_000_001]) },
        _ => return None,
    })
}

fn step_of_system(letter: u8, line: &mut Numbers<'_>) -> Option<system::Step> {
    use system::Step;
    Some(match letter {
        b'a' => Step::Ask { of: line.place(2) },
        b'g' => Step::Again { of: line.place(2), waiting: line.place(4) },
        b'c' => Step::Commit { pending: line.place(4) },
        b'n' => Step::Answer { waiting: line.place(4) },
        b'f' => Step::Complete { of: line.place(2), run: line.place(4) },
        b'r' => Step::Replay { of: line.place(2) },
        b'l' => Step::Lapse { of: line.place(2) },
        b'z' => Step::Seal { of: line.place(2), current: line.flag() },
        b'o' => Step::Open { of: line.place(2) },
        b'i' => Step::Import { of: line.place(2) },
        b'v' => Step::Learn { of: line.place(2) },
        b'd' => Step::Tend { of: line.place(2) },
        b's' => Step::Ship { of: line.place(2), stream: line.place(3), count: 1 + line.place(3) },
        b't' => Step::TakeOver { of: line.place(2), planned: line.flag() },
        b'e' => Step::Settle { epoch: line.epoch(3) },
        b'x' => Step::Lost { epoch: line.epoch(3) },
        _ => return None,
    })
}

/// The steps of a text, `most` at the most.
fn read<S>(text: &[u8], most: usize, step: impl Fn(u8, &mut Numbers<'_>) -> Option<S>) -> Vec<S> {
    let lines = text.split(|byte| *byte == b'\n').filter_map(<[u8]>::split_first);
    lines.filter_map(|(letter, rest)| step(*letter, &mut Numbers(rest.iter()))).take(most).collect()
}

/// The characters after the letter of a line.
struct Numbers<'a>(Iter<'a, u8>);

impl Numbers<'_> {
    /// The next number, below `count`.
    fn below(&mut self, count: u8) -> u8 {
        let number = match self.0.next().copied() {
            None => 0,
            Some(digit @ b'0'..=b'9') => digit - b'0',
            Some(letter @ b'a'..=b'z') => letter - b'a' + 10,
            Some(other) => other,
        };
        number % count
    }

    fn flag(&mut self) -> bool {
        self.below(2) == 1
    }

    /// An index into a list of this length.
    fn place(&mut self, length: usize) -> usize {
        self.below(u8::try_from(length).expect("lists are short")).into()
    }

    fn of<T: Copy, const N: usize>(&mut self, list: [T; N]) -> T {
        *list.get(self.place(N)).expect("the index is within the list")
    }

    /// `None`, or a number below `count`.
    fn perhaps(&mut self, count: u8) -> Option<u8> {
        self.below(count + 1).checked_sub(1)
    }

    /// One of the first `count` epochs.
    fn epoch(&mut self, count: u8) -> u64 {
        u64::from(self.below(count)) + 1
    }
}
