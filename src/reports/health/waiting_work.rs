//! The findings on jobs and webhooks that wait: those that are paused, and events that only the store may still have.

use super::kinds::{self, Finding, MAX_OF_A_KIND};
use crate::base::humanize::counted;
use crate::base::limits;
use crate::rules::reservation::held::HeldEndpoint;
use crate::rules::reservation::pause::PausedEndpoint;

/// `kept` has the endpoint with the oldest event first. Its sender usually delivers a younger event again by itself.
pub(crate) fn of_waiting_work(paused: &[PausedEndpoint], kept: &[HeldEndpoint], now_unix_ms: u64) -> Vec<Finding> {
    let pauses = paused.iter().take(MAX_OF_A_KIND).map(|PausedEndpoint { tenant, endpoint, is_whole, workers }| {
        let who = if *is_whole { "all workers".to_owned() } else { counted(*workers, "worker") };
        Finding {
            kind: &kinds::WORK_PAUSED,
            summary: format!("Work on {endpoint} of {tenant} is paused for {who}, whose attempts keep failing"),
            advice: "Their jobs or webhooks wait, so that no further keys are held. Remove the cause that the held keys \
                show. The first trial that succeeds ends the pause.",
        }
    });
    let overdue = kept.first().filter(|first| first.oldest.unix_ms() + limits::ACKNOWLEDGE_AFTER_MS <= now_unix_ms);
    let events = overdue.map(|HeldEndpoint { tenant, endpoint, .. }| Finding {
        kind: &kinds::EVENTS_KEPT,
        summary: format!(
            "{} kept and not run, the oldest on {endpoint} of {tenant} for over an hour",
            counted(kept.iter().map(|one| one.keys).sum::<u64>(), "webhook event")
        ),
        advice: "Its sender may never deliver it again. Resolve its key if that is held, then send it with `holdfast ctl \
            key redeliver`.",
    });
    pauses.chain(events).collect()
}
