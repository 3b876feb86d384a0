//! Formats replies and rows of a global group for the golden scripts.

use std::fmt::Write as _;

use holdfast::base::ids::{Digest, RecordKey};
use holdfast::rules::multi_region::attempt::{Completion, ReplicatedAttempt, ReplicatedPhase};
use holdfast::rules::multi_region::conflicts::{
    ConflictEvent, LedgerEntry, Subject, Task, TaskState, TaskVerdict, WithdrawalReason,
};
use holdfast::rules::multi_region::merge::Winner;
use holdfast::rules::multi_region::reply::{RetainReason, SweepResult};
use holdfast::rules::multi_region::state::{EpochLoss, Home, LossCause, MergedStream, StreamId};
use holdfast::rules::multi_region::{GlobalDecision, GlobalReply, MergedRecord, RowWrite};
use holdfast::rules::policy::Consistency;
use holdfast::rules::policy::pattern::Target;

/// The reply on one line, then the changed rows.
pub(crate) fn decision(decision: &GlobalDecision) -> String {
    let mut text = reply(&decision.reply);
    text.push('\n');
    if decision.writes.is_empty() {
        text.push_str("  unchanged\n");
    }
    for write in &decision.writes {
        let _ = writeln!(text, "  {}", row(write));
    }
    text
}

fn reply(reply: &GlobalReply) -> String {
    match reply {
        GlobalReply::Adopted => "adopted".to_owned(),
        GlobalReply::Ordered => "ordered".to_owned(),
        GlobalReply::Renewed { renewal } => format!("renewed {renewal}"),
        GlobalReply::TookOver { epoch } => format!("took over in {epoch}"),
        GlobalReply::Shipped { watermark, merged } => format!("shipped to {watermark}, {merged} merged"),
        GlobalReply::Settled => "settled".to_owned(),
        GlobalReply::Lost => "lost".to_owned(),
        GlobalReply::Retired => "retired".to_owned(),
        GlobalReply::Restored { incarnation, lost } => {
            let lost: Vec<String> = lost.iter().map(|epoch| format!(" {epoch}")).collect();
            format!("restored as {incarnation}, lost:{}", lost.concat())
        }
        GlobalReply::Swept(keys) => {
            let keys: Vec<String> =
                keys.iter().map(|(name, what)| format!(" {}: {}", key(name), swept(*what))).collect();
            format!("swept{}", keys.join(","))
        }
        GlobalReply::Pruned(count) => format!("pruned {count}"),
        GlobalReply::Acknowledged(tasks) => {
            let results = tasks.iter().map(|(_, result)| match result {
                Ok(()) => " taken".to_owned(),
                Err(why) => format!(" {why}"),
            });
            format!("acknowledged:{}", results.collect::<Vec<_>>().join(","))
        }
        GlobalReply::Closed => "closed".to_owned(),
        GlobalReply::Refused(why) => format!("refused: {why}"),
    }
}

pub(crate) fn swept(swept: SweepResult) -> String {
    match swept {
        SweepResult::Removed => "removed".to_owned(),
        SweepResult::Kept(RetainReason::Absent) => "absent".to_owned(),
        SweepResult::Kept(RetainReason::OtherHome) => "kept, another home".to_owned(),
        SweepResult::Kept(RetainReason::Unsettled) => "kept, unsettled".to_owned(),
        SweepResult::Kept(RetainReason::Unended) => "kept, not ended".to_owned(),
        SweepResult::Kept(RetainReason::OpenTask) => "kept, open task".to_owned(),
        SweepResult::Kept(RetainReason::NotDue { at }) => format!("kept until {}", at.unix_ms()),
    }
}

fn key(key: &RecordKey) -> &str {
    key.key.as_str()
}

fn row(write: &RowWrite) -> String {
    match write {
        RowWrite::Group(group) => format!("group: ledger from {} to before {}", group.ledger_first, group.ledger_next),
        RowWrite::Home(name, row) => format!("home {name}: {}", home(row)),
        RowWrite::Stream(id, Some(row)) => format!("stream {}: {}", stream_id(id), stream(row)),
        RowWrite::Stream(id, None) => format!("stream {} goes", stream_id(id)),
        RowWrite::Consistency(home, row) => {
            let rule = |(target, consistency): &(Target, Consistency)| format!("{target} {consistency:?}");
            let rules: Vec<String> = row.current.endpoints.rules().iter().map(rule).collect();
            format!("contracts {home}: {} of revision {} since {}", rules.join(", "), row.current.revision, row.since)
        }
        RowWrite::Record(name, Some(row)) => format!("record {}: {}", key(name), record(row)),
        RowWrite::Record(name, None) => format!("record {} goes", key(name)),
        RowWrite::Envelope(name, digest) => format!("envelope {} of {}", envelope(*digest), key(name)),
        RowWrite::Task(id, Some(row)) => format!("task {:.8}… {}", id.to_string(), task(row)),
        RowWrite::Task(id, None) => format!("task {:.8}… goes", id.to_string()),
        RowWrite::Entry(_, Some(row)) => entry(row),
        RowWrite::Entry(sequence, None) => format!("ledger {sequence} goes"),
        RowWrite::Horizon(_, endpoint, time) => format!("horizon {endpoint}: {time}"),
    }
}

fn home(home: &Home) -> String {
    let mut text = format!("epoch {} of {}/{}", home.epoch, home.acting, home.incarnation);
    if let Some(why) = &home.lost {
        let _ = write!(text, " {}", lost(why));
    }
    if let Some(epoch) = home.renewed_in {
        let _ = write!(text, ", renewal {} in {epoch} for {} ms", home.renewal, home.lease_ms);
    }
    for ended in &home.ended {
        let _ = write!(text, ", {} of {}/{} ended at {}", ended.epoch, ended.region, ended.incarnation, ended.ended_at);
        if let Some(why) = &ended.lost {
            let _ = write!(text, " {}", lost(why));
        }
    }
    if let Some(time_ms) = home.horizon_ms {
        let _ = write!(text, ", horizon {time_ms} ms");
    }
    if let Some(epoch) = home.global_since {
        let _ = write!(text, ", global since {epoch}");
    }
    if let Some(voting) = &home.voting {
        let voters: Vec<&str> = voting.electorate.voters.iter().map(|region| region.as_str()).collect();
        let (revision, below) = (voting.electorate.revision, voting.ended_below);
        let _ = write!(text, ", switch {revision} with voters {}, ended below {below}", voters.join(" "));
    }
    let order: Vec<&str> = home.order.iter().map(|region| region.as_str()).collect();
    let _ = write!(text, ", order {}", order.join(" "));
    for (region, incarnation) in &home.incarnations {
        let _ = write!(text, ", {region} is {region}/{incarnation}");
    }
    text
}

fn lost(lost: &EpochLoss) -> String {
    match &lost.cause {
        LossCause::Declared(signature) => format!("(lost, {}: {})", signature.actor, signature.reason),
        LossCause::Restored { incarnation } => format!("(lost, restored as {incarnation})"),
    }
}

pub(crate) fn stream_id(id: &StreamId) -> String {
    format!("{}.{}.{}.{}", id.home, id.epoch, id.region, id.incarnation)
}

fn stream(stream: &MergedStream) -> String {
    format!("{}{}", stream.watermark, if stream.sealed { ", sealed" } else { "" })
}

fn record(record: &MergedRecord) -> String {
    let attempts: Vec<String> = record.attempts.iter().map(attempt).collect();
    let mut text = format!("{}, wins {}", attempts.join("; "), winner(record.winner().as_ref()));
    if let Some(placed) = &record.checkpoint_update {
        let name = placed.checkpoint.as_ref().map_or("none", |checkpoint| &checkpoint.name);
        let _ = write!(text, ", checkpoint {name}");
    }
    if !record.not_kept.is_empty() {
        let _ = write!(text, ", {} not kept", record.not_kept.len());
    }
    for conflict in &record.conflicts {
        let state = if conflict.withdrawn { ", withdrawn" } else { "" };
        let undone = if conflict.compensated { ", compensated" } else { "" };
        let _ = write!(text, ", conflict {}{state}{undone}", subject(&conflict.subject));
    }
    text
}

fn winner(winner: Option<&Winner>) -> String {
    match winner {
        None => "none".to_owned(),
        Some(Winner { token, envelope: None }) => token.to_string(),
        Some(Winner { token, envelope: Some(digest) }) => format!("{token} with {}", envelope(*digest)),
    }
}

fn attempt(attempt: &ReplicatedAttempt) -> String {
    let phase = match &attempt.phase {
        ReplicatedPhase::InProgress { lease_revision: 0, .. } => "held".to_owned(),
        ReplicatedPhase::InProgress { lease_revision, .. } => format!("held/{lease_revision}"),
        ReplicatedPhase::Lapsed => "lapsed".to_owned(),
        ReplicatedPhase::Released => "released".to_owned(),
        ReplicatedPhase::Completed(all) => all.iter().map(completion).collect::<Vec<_>>().join(" "),
    };
    let flag = match attempt.flagged {
        Some(true) => "!",
        Some(false) => "",
        None => "?",
    };
    format!("{}{flag} {phase}", attempt.token)
}

fn completion(completion: &Completion) -> String {
    let late = if completion.late { " late" } else { "" };
    format!("{}@{}.{}{late}", envelope(completion.envelope), completion.commit.epoch, completion.commit.position)
}

fn task(task: &Task) -> String {
    let state = match &task.state {
        TaskState::Open => "open".to_owned(),
        TaskState::Acknowledged { worker, .. } => format!("taken by {worker}"),
        TaskState::Closed { verdict, signature, .. } => {
            format!("closed by {}: {}", signature.actor, verdict_of(*verdict))
        }
        TaskState::Withdrawn { why, .. } => format!("withdrawn: {}", why_of(*why)),
    };
    format!("{} of {}: {state}", subject(&task.subject), key(&task.key))
}

fn subject(subject: &Subject) -> String {
    match subject {
        Subject::Loser { token, envelopes } if envelopes.is_empty() => token.to_string(),
        Subject::Loser { token, envelopes } => {
            let names: Vec<String> = envelopes.iter().copied().map(envelope).collect();
            format!("{token} with {}", names.join(" and "))
        }
        Subject::NotKept => "grants without room".to_owned(),
    }
}

fn verdict_of(verdict: TaskVerdict) -> &'static str {
    match verdict {
        TaskVerdict::Compensated => "compensated",
        TaskVerdict::NotNeeded => "not needed",
    }
}

fn why_of(why: WithdrawalReason) -> &'static str {
    match why {
        WithdrawalReason::Won => "won",
        WithdrawalReason::Released => "released",
    }
}

fn entry(entry: &LedgerEntry) -> String {
    let event = match &entry.event {
        ConflictEvent::Found { winner: of } => format!("found, wins {}", winner(of.as_ref())),
        ConflictEvent::Executed => "ran".to_owned(),
        ConflictEvent::Withdrawn(why) => format!("withdrawn: {}", why_of(*why)),
        ConflictEvent::NotKept(evidence) => format!("not kept: {}", attempt(evidence)),
        ConflictEvent::Acknowledged { worker } => format!("taken by {worker}"),
        ConflictEvent::Closed(verdict) => format!("closed: {}", verdict_of(*verdict)),
    };
    format!("ledger {} {}: {}: {event}", entry.sequence, key(&entry.key), subject(&entry.subject))
}

fn envelope(digest: Digest) -> String {
    let name: Vec<u8> = digest.0.into_iter().take_while(|byte| *byte != 0).collect();
    name.escape_ascii().to_string()
}
