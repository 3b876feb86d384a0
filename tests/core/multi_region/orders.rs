//! Checks that the order of deliveries does not matter: streams that arrive in any interleaving, in any parts and
//! repeatedly, with failovers, settled and lost epochs in between, lead to the same state.

use std::collections::BTreeSet;

use holdfast::base::ids::{Epoch, RegionName};
use holdfast::base::time::LogTime;
use holdfast::rules::cluster_config::Signature;
use holdfast::rules::multi_region::attempt::{LOCAL_EPOCH, ReplicatedAttempt, ReplicatedPhase};
use holdfast::rules::multi_region::command::{Adopt, KeyChange, Mutation, StreamChange, TakeOver, TakeOverCause};
use holdfast::rules::multi_region::conflicts::{Subject, TaskId};
use holdfast::rules::multi_region::state::StreamId;
use holdfast::rules::multi_region::{DecisionLimits, GlobalCommand, GlobalContext, GlobalReply};
use proptest::prelude::{Strategy, any};

use crate::multi_region::history::{home, part};
use crate::multi_region::merging::{evidence, hold};
use crate::multi_region::world::{World, core, mutation, record_key, region};

/// The streams of a history: those of three ended epochs, and two of `local` grants.
const STREAMS: [(u64, &str); 5] = [(1, "eu"), (2, "us"), (3, "eu"), (0, "eu"), (0, "us")];

/// An event at the global group.
#[derive(Clone, Debug)]
enum GroupEvent {
    Delivery { stream: usize, back: u64, count: usize },
    TakeOver,
    Settle(u64),
    Lost(u64),
}

fn happening() -> impl Strategy<Value = GroupEvent> {
    (0..20_u8, 0..5_usize, 0..3_u64, 1..4_usize, 1..4_u64).prop_map(|(kind, stream, back, count, epoch)| match kind {
        0..=14 => GroupEvent::Delivery { stream, back, count },
        15 | 16 => GroupEvent::TakeOver,
        17 | 18 => GroupEvent::Settle(epoch),
        _ => GroupEvent::Lost(epoch),
    })
}

type Written = Vec<(StreamId, Vec<Mutation>)>;

/// The streams that contain this evidence.
fn written(evidence: &[(usize, usize, ReplicatedAttempt)]) -> Written {
    let streams = STREAMS.iter().enumerate().map(|(place, (epoch, name))| {
        let id = StreamId { home: home(), epoch: Epoch(*epoch), region: region(name), incarnation: 0 };
        let here = evidence.iter().filter(|(stream, _, _)| *stream == place);
        let keys = here.map(|(_, key, attempt)| {
            let (key, attempts) = (record_key(["a", "b"][*key]), vec![attempt.clone()]);
            StreamChange::Key(Box::new(KeyChange {
                key,
                attempts,
                checkpoint_update: None,
                is_registered: false,
                retracted: Vec::new(),
                story: None,
                delivery: None,
            }))
        });
        let seal = (id.epoch != LOCAL_EPOCH).then_some(StreamChange::Seal);
        let changes: Vec<StreamChange> = keys.chain(seal).collect();
        (id, changes.iter().map(mutation).collect())
    });
    streams.collect()
}

struct Group {
    world: World,
    written: Written,
}

impl Group {
    fn propose(&mut self, command: &GlobalCommand) -> GlobalReply {
        let context = GlobalContext { now: LogTime::from_unix_ms(5), limits: DecisionLimits::STANDARD, clock: None };
        self.world.apply(core, command, &context).reply
    }

    fn deliver(&mut self, stream: usize, back: u64, count: usize) {
        let (id, written) = &self.written[stream];
        let watermark = self.world.streams.get(id).map_or(id.position_before_first(), |stream| stream.watermark);
        let first = (watermark + 1).saturating_sub(back).max(1);
        if let Some(ship) = part(id, written, first, count) {
            self.propose(&GlobalCommand::Ship(ship));
        }
    }

    fn take_over(&mut self) {
        let epoch = self.world.homes[&home()].epoch.0 + 1;
        let acting: RegionName = region(if epoch == 2 { "us" } else { "eu" });
        let cause = TakeOverCause::LeaseExpired { renewal: 0 };
        self.propose(&GlobalCommand::TakeOver(TakeOver {
            home: home(),
            epoch: Epoch(epoch),
            region: acting,
            incarnation: 0,
            cause,
        }));
    }

    fn epoch(&self) -> u64 {
        self.world.homes[&home()].epoch.0
    }
}

/// Executes a plan, and then the rest of the history.
fn lived(written: &Written, plan: &[GroupEvent]) -> World {
    let mut group = Group { world: World::default(), written: written.clone() };
    let order = vec![region("eu"), region("us")];
    group.propose(&GlobalCommand::Adopt(Adopt {
        home: home(),
        acting: region("eu"),
        epoch: Epoch(1),
        order,
        electorate: None,
    }));
    for happening in plan {
        match happening {
            GroupEvent::Delivery { stream, back, count } => group.deliver(*stream, *back, *count),
            GroupEvent::TakeOver if group.epoch() < 4 => group.take_over(),
            GroupEvent::TakeOver => {}
            GroupEvent::Settle(epoch) => {
                drop(group.propose(&GlobalCommand::Settle { home: home(), epoch: Epoch(*epoch) }))
            }
            GroupEvent::Lost(epoch) => {
                let signature = Signature { actor: "ops".into(), reason: "lost".into() };
                group.propose(&GlobalCommand::DeclareLost {
                    home: home(),
                    epoch: Epoch(*epoch),
                    signature,
                    retention_ms: None,
                });
            }
        }
    }
    while group.epoch() < 4 {
        group.take_over();
    }
    for stream in 0..STREAMS.len() {
        group.deliver(stream, 0, usize::MAX);
    }
    for epoch in 1..4 {
        let reply = group.propose(&GlobalCommand::Settle { home: home(), epoch: Epoch(epoch) });
        assert!(matches!(reply, GlobalReply::Settled | GlobalReply::Refused(_)), "{reply:?}");
    }
    group.world
}

#[test]
fn any_order_of_deliveries_ends_in_the_same_state() {
    let evidence = proptest::collection::vec((0..5_usize, 0..2_usize, evidence()), 1..14);
    let plan = || proptest::collection::vec(happening(), 0..40);
    hold(5_000, (evidence, plan(), plan(), any::<bool>()), |(evidence, one, other, _)| {
        let written = written(&evidence);
        let (one, other) = (lived(&written, &one), lived(&written, &other));
        proptest::prop_assert_eq!(&one.homes, &other.homes);
        proptest::prop_assert!(one.homes[&home()].ended.is_empty());
        proptest::prop_assert_eq!(&one.streams, &other.streams);
        proptest::prop_assert_eq!(&one.envelopes, &other.envelopes);
        proptest::prop_assert_eq!(one.records.keys().collect::<Vec<_>>(), other.records.keys().collect::<Vec<_>>());
        for (key, record) in &one.records {
            let twin = &other.records[key];
            proptest::prop_assert_eq!(&record.attempts, &twin.attempts);
            proptest::prop_assert_eq!(record.winner(), twin.winner());
            let standing = [record, twin].map(|record| {
                let subjects = record.conflicts.iter().filter(|one| !one.withdrawn).map(|one| one.subject.clone());
                subjects.collect::<BTreeSet<Subject>>()
            });
            // Each grant has one task, whose id does not depend on the order.
            for conflict in record.conflicts.iter().chain(&twin.conflicts) {
                proptest::prop_assert_eq!(conflict.task, TaskId::of(key, conflict.subject.token()));
            }
            // A grant that was named while it was in progress stays named, so this depends on the order: see the
            // module `ledger`.
            let differ = standing[0].symmetric_difference(&standing[1]);
            for subject in differ {
                let Subject::Loser { token, envelopes } = subject else { panic!("{subject:?}") };
                let is_open = record.get(token).is_some_and(|one| {
                    matches!(one.phase, ReplicatedPhase::Lapsed | ReplicatedPhase::InProgress { .. })
                });
                proptest::prop_assert!(is_open && envelopes.is_empty(), "{:?}", subject);
                proptest::prop_assert!(!record.losers().contains_key(token));
            }
        }
        Ok(())
    });
}
