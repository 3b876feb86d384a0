//! Checks that every file of `tests/scripts/home` has the current replies, and that together they have every reply.

use holdfast::rules::multi_region::GlobalRefusal;
use holdfast::rules::multi_region::GlobalReply;
use holdfast::rules::multi_region::conflicts::{ConflictEvent, TaskState, TaskVerdict, WithdrawalReason};
use holdfast::rules::multi_region::reply::{RetainReason, SweepResult, TaskRefusal};

use crate::coverage::{complete, every};
use crate::multi_region::script::run;
use crate::scripts::{all, hold};

#[test]
fn answers_are_as_they_stand() {
    hold("tests/scripts/home", |name, text| run(name, text).0);
}

every!(REPLIES, reply: GlobalReply, {
    GlobalReply::Adopted => "adopted",
    GlobalReply::Ordered => "ordered",
    GlobalReply::Renewed { renewal: _ } => "renewed",
    GlobalReply::TookOver { epoch: _ } => "took over",
    GlobalReply::Shipped { watermark: _, merged: 0 } => "shipped, nothing new",
    GlobalReply::Shipped { watermark: _, merged: _ } => "shipped",
    GlobalReply::Settled => "settled",
    GlobalReply::Lost => "lost",
    GlobalReply::Retired => "retired",
    GlobalReply::Restored { incarnation: _, lost: _ } => "restored",
    GlobalReply::Swept(_) => "swept",
    GlobalReply::Pruned(_) => "pruned",
    GlobalReply::Acknowledged(_) => "acknowledged",
    GlobalReply::Closed => "closed",
    GlobalReply::Refused(_) => "refused",
});

every!(REFUSALS, refusal: GlobalRefusal, {
    GlobalRefusal::UnknownHome(_) => "unknown home",
    GlobalRefusal::HomeKnown { epoch: _, acting: _ } => "home known",
    GlobalRefusal::NoEpoch => "no epoch",
    GlobalRefusal::Order { got: _, most: _ } => "order",
    GlobalRefusal::NotInOrder(_) => "not in order",
    GlobalRefusal::Incarnation { known: _, got: _ } => "incarnation",
    GlobalRefusal::OtherIncarnation { epoch: _, of: _, got: _ } => "other incarnation",
    GlobalRefusal::TooManyRestores { got: _, most: _ } => "too many restores",
    GlobalRefusal::OtherEpoch { current: _, got: _ } => "other epoch",
    GlobalRefusal::NotActing { acting: _ } => "not acting",
    GlobalRefusal::EpochLost => "epoch lost",
    GlobalRefusal::Lease { got: _, least: _, most: _ } => "lease",
    GlobalRefusal::RenewedSince { current: _, seen: _ } => "renewed since",
    GlobalRefusal::TooManyEnded { most: _ } => "too many ended",
    GlobalRefusal::OtherTakeover(_) => "began otherwise",
    GlobalRefusal::OlderUnsettled(_) => "older unsettled",
    GlobalRefusal::NotDrained { watermark: _, sealed: true, end: _ } => "not drained, sealed",
    GlobalRefusal::NotDrained { watermark: _, sealed: false, end: _ } => "not drained",
    GlobalRefusal::LimitExceeded { what: "mutations", got: _, most: _ } => "too many mutations",
    GlobalRefusal::LimitExceeded { what: "bytes", got: _, most: _ } => "too many bytes",
    GlobalRefusal::LimitExceeded { what: "bytes of one mutation", got: _, most: _ } => "too many bytes of one mutation",
    GlobalRefusal::LimitExceeded { what: "records", got: _, most: _ } => "too many records",
    GlobalRefusal::LimitExceeded { what: "entries", got: _, most: _ } => "too many entries",
    GlobalRefusal::LimitExceeded { what: "tasks", got: _, most: _ } => "too many tasks",
    GlobalRefusal::LimitExceeded { what: _, got: _, most: _ } => "too many changes of consistency",
    GlobalRefusal::Gap { watermark: _, first: _ } => "gap",
    GlobalRefusal::BelowWatermark { watermark: _ } => "passed",
    GlobalRefusal::Diverged { at: _, ours: _, theirs: _ } => "diverged",
    GlobalRefusal::AfterSeal { end: _ } => "after the seal",
    GlobalRefusal::Malformed { at: _, why: _ } => "malformed",
    GlobalRefusal::OtherHome { key: _, home: _ } => "other home",
    GlobalRefusal::EpochOver(_) => "over",
    GlobalRefusal::NotEnded(_) => "not ended",
    GlobalRefusal::NotSealed { watermark: _ } => "not sealed",
    GlobalRefusal::NotLost(_) => "not lost",
    GlobalRefusal::NotRetirable { at: _ } => "not retirable",
    GlobalRefusal::Unsigned => "unsigned",
    GlobalRefusal::Behind { stream: _, watermark: _, up_to: _ } => "behind",
    GlobalRefusal::Task(_) => "task",
});

every!(TASKS, task_refusal: TaskRefusal, {
    TaskRefusal::Unknown => "unknown",
    TaskRefusal::Taken { worker: _ } => "taken",
    TaskRefusal::Closed => "closed",
    TaskRefusal::Withdrawn { why: WithdrawalReason::Won } => "withdrawn, won",
    TaskRefusal::Withdrawn { why: WithdrawalReason::Released } => "withdrawn, released",
});

every!(SWEEPS, swept: SweepResult, {
    SweepResult::Removed => "removed",
    SweepResult::Kept(RetainReason::Absent) => "absent",
    SweepResult::Kept(RetainReason::OtherHome) => "other home",
    SweepResult::Kept(RetainReason::Unsettled) => "unsettled",
    SweepResult::Kept(RetainReason::Unended) => "not ended",
    SweepResult::Kept(RetainReason::OpenTask) => "open task",
    SweepResult::Kept(RetainReason::NotDue { at: _ }) => "not due",
});

every!(EVENTS, event: ConflictEvent, {
    ConflictEvent::Found { winner: Some(_) } => "found",
    ConflictEvent::Found { winner: None } => "found, no winner",
    ConflictEvent::Executed => "ran",
    ConflictEvent::Withdrawn(WithdrawalReason::Won) => "withdrawn, won",
    ConflictEvent::Withdrawn(WithdrawalReason::Released) => "withdrawn, released",
    ConflictEvent::NotKept(_) => "not kept",
    ConflictEvent::Acknowledged { worker: _ } => "acknowledged",
    ConflictEvent::Closed(TaskVerdict::Compensated) => "compensated",
    ConflictEvent::Closed(TaskVerdict::NotNeeded) => "not needed",
});

every!(STATES, state: TaskState, {
    TaskState::Open => "open",
    TaskState::Acknowledged { worker: _, at: _ } => "acknowledged",
    TaskState::Closed { verdict: _, signature: _, at: _ } => "closed",
    TaskState::Withdrawn { why: _, at: _ } => "withdrawn",
});

#[test]
fn the_scripts_have_every_answer() {
    let scripts = all("tests/scripts/home");
    let decisions: Vec<_> =
        scripts.into_iter().flat_map(|(path, text)| run(&path.display().to_string(), &text).1).collect();
    let replies = || decisions.iter().map(|(decision, _)| &decision.reply);
    complete("reply", REPLIES, &[], replies().map(reply));
    let refusals = || {
        replies().filter_map(|reply| {
            if let GlobalReply::Refused(why) = reply {
                return Some(why);
            }
            None
        })
    };
    complete("refusal", REFUSALS, &[], refusals().map(refusal));
    let mut tasks = Vec::new();
    let mut sweeps = Vec::new();
    for reply in replies() {
        if let GlobalReply::Acknowledged(results) = reply {
            tasks.extend(results.iter().filter_map(|(_, result)| result.as_ref().err()));
        }
        if let GlobalReply::Refused(GlobalRefusal::Task(why)) = reply {
            tasks.push(why);
        }
        if let GlobalReply::Swept(keys) = reply {
            sweeps.extend(keys.iter().map(|(_, what)| swept(what)));
        }
    }
    complete("refusal of a task", TASKS, &[], tasks.into_iter().map(task_refusal));
    complete("sweep", SWEEPS, &[], sweeps.into_iter());
    let worlds = || decisions.iter().map(|(_, world)| world);
    complete("event", EVENTS, &[], worlds().flat_map(|world| world.entries.values()).map(|entry| event(&entry.event)));
    complete("state", STATES, &[], worlds().flat_map(|world| world.tasks.values()).map(|task| state(&task.state)));
}
