//! The only region of a cluster is joined by another at any time, and replicates its earlier grants at some point
//! afterwards. The other region may take over before that.

use holdfast::rules::multi_region::backfill::mutations_from_record;
use holdfast::rules::multi_region::controller::epoch_to_backfill;
use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestRng, TestRunner};

use super::*;

impl System {
    fn alone(without: Without, on_lapse: OnLapse) -> Self {
        let mut system = Self::new(without, on_lapse, false);
        system.regions[0].state = RegionalHomeState { open: Some(Epoch(1)), ..RegionalHomeState::default() };
        system
    }

    /// The region continues in an epoch whose grants are replicated.
    fn join(&mut self) {
        self.take_over(0, false);
        self.take(&Step::Learn { of: 0 });
        self.open(0);
        assert_eq!(self.regions[0].state.single_region_until, Some(Epoch(1)));
    }

    /// Creates the stream of an epoch that was not replicated, from the current record.
    pub(super) fn backfill(&mut self, of: usize) {
        let name = region(REGIONS[of]);
        let here = &mut self.regions[of];
        let Some(epoch) = epoch_to_backfill(row(&here.view), &name, &here.state) else { return };
        let id = StreamId { home: home(), epoch, region: name.clone(), incarnation: 0 };
        if here.streams.contains_key(&id) {
            return;
        }
        let record = here.record.clone().filter(|_| self.without != Without::Backfill);
        let changes = record.iter().flat_map(|record| mutations_from_record(&key(), record, epoch, &name));
        for change in changes.collect::<Vec<_>>() {
            push(here, of, epoch, StreamChange::Key(Box::new(change)));
        }
        push(here, of, epoch, StreamChange::Seal);
    }
}

/// The step in a cluster of one region; `None` if it needs another region.
fn by_itself(step: &Step) -> Option<Step> {
    Some(match step {
        Step::Ask { .. } => Step::Ask { of: 0 },
        Step::Again { waiting, .. } => Step::Again { waiting: *waiting, of: 0 },
        Step::Complete { run, .. } => Step::Complete { run: *run, of: 0 },
        Step::Replay { .. } => Step::Replay { of: 0 },
        Step::Lapse { .. } => Step::Lapse { of: 0 },
        Step::Commit { .. } | Step::Answer { .. } => step.clone(),
        Step::Seal { .. }
        | Step::Open { .. }
        | Step::Import { .. }
        | Step::Learn { .. }
        | Step::Tend { .. }
        | Step::Ship { .. }
        | Step::TakeOver { .. }
        | Step::Settle { .. }
        | Step::Lost { .. } => return None,
    })
}

/// The violation that the first failing history has. `only_p1`: considers P1 only.
fn search(without: Without, only_p1: bool, cases: u32) -> Result<(), String> {
    let config = Config { cases, max_shrink_iters: 20_000, failure_persistence: None, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::from_seed(RngAlgorithm::ChaCha, &[3; 32]));
    let steps = |most| proptest::collection::vec(step(), 1..most);
    let result = runner.run(&(steps(25), steps(50)), |(before, after)| {
        for on_lapse in [OnLapse::Hold, OnLapse::Regrant] {
            let mut system = System::alone(without, on_lapse);
            before.iter().filter_map(by_itself).for_each(|step| system.take(&step));
            system.join();
            for step in &after {
                system.take(step);
                if !system.one_unflagged() {
                    return Err(TestCaseError::fail("P1: two unflagged grants were executed"));
                }
            }
            if let Some(why) = system.broken().filter(|_| !only_p1) {
                return Err(TestCaseError::fail(why));
            }
        }
        Ok(())
    });
    result.map_err(|error| error.to_string())
}

#[test]
fn a_single_region_is_joined_at_any_moment() {
    assert_eq!(search(Without::Nothing, false, 10_000), Ok(()));
}

/// The same, but the region claims that it has replicated everything, and has replicated nothing.
#[test]
fn without_the_backfill_a_key_is_granted_twice() {
    let found = search(Without::Backfill, true, 10_000).unwrap_err();
    assert!(found.contains("P1"), "{found}");
}
