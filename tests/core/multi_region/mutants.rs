//! Planted bugs: the core with one rule broken, and the invariant that has to detect it. If a mutant survives, a check
//! no longer works.

use holdfast::base::ids::Epoch;
use holdfast::rules::multi_region::attempt::ReplicatedPhase;
use holdfast::rules::multi_region::command::{Ship, TakeOverCause};
use holdfast::rules::multi_region::conflicts::{ConflictEvent, TaskState, TaskVerdict};
use holdfast::rules::multi_region::state::{GroupRow, StreamId};
use holdfast::rules::multi_region::{
    DecisionLimits, GlobalCommand, GlobalContext, GlobalDecision, GlobalRefusal, GlobalReply, MergedRecord, RowWrite,
};

use crate::multi_region::history::home;
use crate::multi_region::invariants::{AMPLE, CASES, TIGHT, search};
use crate::multi_region::world::{Core, World, core};

fn assert_caught(name: &str, mutant: Core, limits: DecisionLimits, invariant: &str) {
    match search(mutant, limits, CASES, 0) {
        Some((why, _)) => assert_eq!(why, invariant, "{name} was caught by another invariant"),
        None => panic!("{name} was not caught"),
    }
}

macro_rules! caught {
    ($($(#[$doc:meta])* $name:ident, $limits:ident, $invariant:literal: $decide:expr;)+) => {
        $($(#[$doc])* #[test] fn $name() {
            assert_caught(stringify!($name), $decide as Core, $limits, $invariant);
        })+
    };
}

/// Decides again with other rows or another command, if the refusal is the given one.
fn unless(
    world: &World,
    command: &GlobalCommand,
    context: &GlobalContext,
    refused: fn(&GlobalRefusal) -> bool,
    change: impl Fn(&mut World, &mut GlobalCommand),
) -> GlobalDecision {
    let decision = core(world, command, context);
    if !matches!(&decision.reply, GlobalReply::Refused(why) if refused(why)) {
        return decision;
    }
    let (mut world, mut command) = (world.clone(), command.clone());
    change(&mut world, &mut command);
    core(&world, &command, context)
}

/// Sets a stream to the position before a batch.
fn rewind(world: &mut World, ship: &Ship) {
    let mut stream = world.streams.get(&ship.stream).copied().unwrap_or_else(|| ship.stream.empty());
    stream.watermark = ship.first - 1;
    stream.chain = ship.chain;
    world.streams.insert(ship.stream.clone(), stream);
}

/// Changes every record that is written.
fn records(mut decision: GlobalDecision, change: impl Fn(&mut MergedRecord)) -> GlobalDecision {
    for write in &mut decision.writes {
        if let RowWrite::Record(_, Some(record)) = write {
            change(record);
        }
    }
    decision
}

/// Leaves out some of the writes.
fn without(mut decision: GlobalDecision, left_out: fn(&RowWrite) -> bool) -> GlobalDecision {
    decision.writes.retain(|write| !left_out(write));
    decision
}

caught! {
    /// A `TakeOver` is accepted although the home lease was renewed since (R1).
    ignores_the_renewal, AMPLE, "no region takes over a home that was renewed since": |world, command, context| {
        unless(world, command, context, |why| matches!(why, GlobalRefusal::RenewedSince { .. }), |world, command| {
            if let GlobalCommand::TakeOver(take) = command {
                take.cause = TakeOverCause::LeaseExpired { renewal: world.homes[&home()].renewal };
            }
        })
    };

    /// A `TakeOver` of an epoch that ended long ago is accepted (R1).
    ignores_the_epoch, AMPLE, "an epoch keeps its region": |world, command, context| {
        unless(world, command, context, |why| matches!(why, GlobalRefusal::OtherEpoch { .. }), |world, command| {
            if let (GlobalCommand::TakeOver(take), Some(home)) = (command, world.homes.get_mut(&home())) {
                home.epoch = Epoch(take.epoch.0.saturating_sub(1));
                take.cause = TakeOverCause::LeaseExpired { renewal: home.renewal };
            }
        })
    };

    /// Any region can renew the home lease (R1).
    renews_for_any_region, AMPLE, "only the acting region renews": |world, command, context| {
        let acting = |why: &GlobalRefusal| matches!(why, GlobalRefusal::NotActing { .. });
        unless(world, command, context, acting, |world, command| {
            if let (GlobalCommand::RenewLease(renew), Some(home)) = (command, world.homes.get(&home())) {
                renew.region = home.acting.clone();
                renew.incarnation = home.incarnation;
            }
        })
    };

    /// After a shorter renewal, candidates no longer wait for the longer lease on which the holder may rely (R1).
    forgets_the_longer_lease, AMPLE, "the longest lease is waited for": |world, command, context| {
        let mut decision = core(world, command, context);
        if let (GlobalCommand::RenewLease(renew), Some(RowWrite::Home(_, home))) = (command, decision.writes.first_mut()) {
            home.lease_ms = renew.lease_ms;
        }
        decision
    };

    /// A gap in a stream is accepted (R2).
    takes_a_gap, AMPLE, "a gap in a stream is refused": |world, command, context| {
        unless(world, command, context, |why| matches!(why, GlobalRefusal::Gap { .. }), |world, command| {
            if let GlobalCommand::Ship(ship) = command {
                rewind(world, ship);
            }
        })
    };

    /// Mutations are merged a second time (R2).
    merges_again, AMPLE, "each mutation is merged once, in its order": |world, command, context| {
        let mut world = world.clone();
        if let GlobalCommand::Ship(ship) = command
            && world.streams.get(&ship.stream).is_some_and(|stream| stream.watermark >= ship.first && !stream.sealed)
        {
            rewind(&mut world, ship);
        }
        core(&world, command, context)
    };

    /// An epoch is settled before its seal is merged (R3).
    settles_early, AMPLE, "an epoch is settled only when its whole stream is merged": |world, command, context| {
        unless(world, command, context, |why| matches!(why, GlobalRefusal::NotSealed { .. }), |world, _| {
            for ended in world.homes[&home()].ended.clone() {
                let (epoch, region, incarnation) = (ended.epoch, ended.region, ended.incarnation);
                let id = StreamId { home: home(), epoch, region, incarnation };
                let empty = id.empty();
                world.streams.entry(id).or_insert(empty).sealed = true;
            }
        })
    };

    /// The next epoch forgets that an older one was lost (R4).
    forgets_a_loss, AMPLE, "a lost epoch stays lost": |world, command, context| {
        let mut decision = core(world, command, context);
        if let (GlobalCommand::TakeOver(_), Some(RowWrite::Home(_, home))) = (command, decision.writes.first_mut()) {
            home.ended.iter_mut().for_each(|ended| ended.lost = None);
        }
        decision
    };

    /// A lost epoch is retired while it may still hide a key (R4).
    retires_early, AMPLE, "no epoch is retired that may hide a key": |world, command, context| {
        let retires = matches!(command, GlobalCommand::Retire { .. });
        let now = if retires { context.now.plus_ms(u64::MAX) } else { context.now };
        core(world, command, &GlobalContext { now, ..*context })
    };

    /// A switchover does not wait for the end of the stream (R14).
    switches_over_early, AMPLE, "a planned switchover puts no key in doubt": |world, command, context| {
        unless(world, command, context, |why| matches!(why, GlobalRefusal::NotDrained { .. }), |world, command| {
            let Some(row) = world.homes.get(&home()).cloned() else { return };
            let (region, incarnation) = (row.acting, row.incarnation);
            let id = StreamId { home: home(), epoch: row.epoch, region, incarnation };
            let mut stream = world.streams.get(&id).copied().unwrap_or_else(|| id.empty());
            stream.sealed = true;
            if let GlobalCommand::TakeOver(take) = command
                && let TakeOverCause::Planned { end, .. } = &mut take.cause
            {
                *end = stream.watermark;
            }
            world.streams.insert(id, stream);
        })
    };

    /// A switchover ignores older epochs that are unsettled (R14).
    switches_over_in_doubt, AMPLE, "a planned switchover puts no key in doubt": |world, command, context| {
        let mut other = world.clone();
        if let (GlobalCommand::TakeOver(take), Some(home)) = (command, other.homes.get_mut(&home()))
            && matches!(take.cause, TakeOverCause::Planned { .. })
        {
            home.ended.clear();
        }
        let mut decision = core(&other, command, context);
        for write in &mut decision.writes {
            if let (RowWrite::Home(_, row), Some(was)) = (write, world.homes.get(&home()))
                && matches!(command, GlobalCommand::TakeOver(_))
                && row.ended.is_empty()
            {
                row.ended = was.ended.clone();
            }
        }
        decision
    };

    /// A restored region continues its former stream (R16).
    takes_a_former_incarnation, AMPLE, "a former incarnation replicates nothing": |world, command, context| {
        unless(world, command, context, |why| matches!(why, GlobalRefusal::Incarnation { .. }), |world, command| {
            if let (GlobalCommand::Ship(ship), Some(home)) = (command, world.homes.get_mut(&home())) {
                home.incarnations.insert(ship.stream.region.clone(), ship.stream.incarnation);
            }
        })
    };

    /// A grant in progress counts that first arrives in the unreplicated tail of a `global` epoch (R12).
    keeps_the_void, AMPLE, "a record matches the second implementation": |world, command, context| {
        let mut world = world.clone();
        if matches!(command, GlobalCommand::Ship(_)) {
            world.contracts.clear();
        }
        core(&world, command, context)
    };

    /// Only the winner is kept (R11).
    keeps_the_winner_alone, AMPLE, "no evidence is lost": |world, command, context| {
        records(core(world, command, context), |record| {
            let winner = record.winner();
            record.attempts.retain(|attempt| winner.as_ref().is_none_or(|winner| winner.token == attempt.token));
            record.conflicts.clear();
        })
    };

    /// A lapsed grant is dropped if the ledger does not name it (R11).
    drops_a_loser, AMPLE, "no evidence is lost": |world, command, context| {
        records(core(world, command, context), |record| {
            let losers = record.losers();
            record.attempts.retain(|attempt| {
                attempt.phase != ReplicatedPhase::Lapsed || losers.contains_key(&attempt.token)
            });
        })
    };

    /// A second envelope of a grant is dropped (R11).
    keeps_one_envelope, AMPLE, "a record matches the second implementation": |world, command, context| {
        let limits = DecisionLimits { envelopes: 1, not_kept: 0, ..context.limits };
        core(world, command, &GlobalContext { limits, ..*context })
    };

    /// Unflagged grants count as flagged (R11).
    believes_one_flag, AMPLE, "a record matches the second implementation": |world, command, context| {
        records(core(world, command, context), |record| {
            record.attempts.iter_mut().for_each(|attempt| attempt.flagged = Some(true));
        })
    };

    /// A conflict gets no task.
    makes_no_task, AMPLE, "every conflict has its task": |world, command, context| {
        without(core(world, command, context), |write| matches!(write, RowWrite::Task(_, Some(_))))
    };

    /// A compensated execution is to be compensated again.
    asks_again, AMPLE, "a compensated task is not opened again": |world, command, context| {
        let mut decision = core(world, command, context);
        let accepted = matches!(decision.reply, GlobalReply::Shipped { .. });
        let done = |state: &TaskState| matches!(state, TaskState::Closed { verdict: TaskVerdict::Compensated, .. });
        for (id, task) in world.tasks.iter().filter(|(_, task)| accepted && done(&task.state)) {
            let withdrawn = world.records.values().flat_map(|record| &record.conflicts).any(|one| {
                one.task == *id && one.withdrawn
            });
            if !withdrawn {
                let mut task = task.clone();
                task.state = TaskState::Open;
                decision.writes.push(RowWrite::Task(*id, Some(Box::new(task))));
            }
        }
        decision
    };

    /// Two entries of the ledger have the same number.
    numbers_twice, AMPLE, "the ledger has no gaps": |world, command, context| {
        without(core(world, command, context), |write| matches!(write, RowWrite::Group(_)))
    };

    /// Evidence for which a record has no room is dropped (R11).
    drops_what_is_too_much, TIGHT, "no evidence is lost": |world, command, context| {
        let mut decision = core(world, command, context);
        for write in &mut decision.writes {
            if let RowWrite::Entry(_, Some(entry)) = write
                && matches!(entry.event, ConflictEvent::NotKept(_))
            {
                entry.event = ConflictEvent::Executed;
            }
        }
        decision
    };

    /// An envelope is not stored.
    stores_no_envelope, AMPLE, "every envelope of a merged record is stored": |world, command, context| {
        without(core(world, command, context), |write| matches!(write, RowWrite::Envelope(..)))
    };

    /// A record is removed while a grant is in progress (R15).
    sweeps_what_is_in_progress, AMPLE, "a record is removed only when the rules allow it": |world, command, context| {
        let mut world = world.clone();
        if matches!(command, GlobalCommand::Sweep(_)) {
            let attempts = world.records.values_mut().flat_map(|record| &mut record.attempts);
            attempts.filter(|attempt| attempt.is_in_progress()).for_each(|attempt| attempt.phase = ReplicatedPhase::Released);
        }
        core(&world, command, context)
    };

    /// A record is removed while an epoch that may have granted the key is unsettled (R15).
    sweeps_what_is_in_doubt, AMPLE, "a record is removed only when the rules allow it": |world, command, context| {
        let mut world = world.clone();
        if let (GlobalCommand::Sweep(_), Some(home)) = (command, world.homes.get_mut(&home())) {
            home.ended.clear();
        }
        core(&world, command, context)
    };

    /// A record is removed too early (R15).
    sweeps_early, AMPLE, "a record is removed only when the rules allow it": |world, command, context| {
        let sweeps = matches!(command, GlobalCommand::Sweep(_));
        let now = if sweeps { context.now.plus_ms(u64::MAX) } else { context.now };
        core(world, command, &GlobalContext { now, ..*context })
    };

    /// A tagged key is removed without raising the horizon, so it could be granted again (R15).
    raises_no_horizon, AMPLE, "a removed tagged key is at or below the horizon": |world, command, context| {
        without(core(world, command, context), |write| matches!(write, RowWrite::Horizon(..)))
    };

    /// An entry is removed from the ledger while its task is open.
    prunes_what_is_open, TIGHT, "the entries of an open task stay in the ledger": |world, command, context| {
        let mut world = world.clone();
        if matches!(command, GlobalCommand::Prune { .. }) {
            world.tasks.clear();
        }
        core(&world, command, context)
    };

    /// A refusal changes something.
    changes_what_it_refuses, AMPLE, "a refusal changes nothing": |world, command, context| {
        let mut decision = core(world, command, context);
        if matches!(decision.reply, GlobalReply::Refused(_)) {
            let next = world.group.ledger_next + 1;
            decision.writes.push(RowWrite::Group(GroupRow { ledger_next: next, ..world.group }));
        }
        decision
    };
}
