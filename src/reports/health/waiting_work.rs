//! The findings on work that waits: unknown outcomes, paused jobs and webhooks, events that only the store may still have, and unfinished sagas.

use super::kinds::{self, Finding, MAX_OF_A_KIND};
use crate::base::humanize::counted;
use crate::base::limits;
use crate::rules::reservation::held::{HeldEndpoint, UnknownOutcomes, total};
use crate::rules::reservation::pause::PausedEndpoint;

/// One finding for all unknown outcomes. It is urgent only with held keys, which stay until a person acts. The others
/// expire, and any caller may be able to cause them.
pub(crate) fn of_unknown_outcomes(unknown: &UnknownOutcomes) -> Option<Finding> {
    let endpoints = unknown.endpoints();
    let (oldest, keys) = (unknown.held.first().or(endpoints.first())?, total(&endpoints));
    let (requests, which) = (counted(keys, "request"), if keys > 1 { "the oldest " } else { "" });
    let parts =
        [(&unknown.held, "held key"), (&unknown.failures, "stored failure"), (&unknown.uploads, "broken upload")];
    let parts = parts.iter().filter(|(part, _)| !part.is_empty()).map(|(part, noun)| counted(total(part), noun));
    let (parts, which) = match total(&unknown.held) {
        held if held == keys => (String::new(), which),
        held => {
            (format!(" ({})", Vec::from_iter(parts).join(", ")), if held > 0 { "the oldest held key " } else { which })
        }
    };
    Some(Finding {
        kind: if unknown.held.is_empty() { &kinds::FAILURES_STORED } else { &kinds::OUTCOMES_UNKNOWN },
        summary: format!(
            "{requests} with an unknown outcome{parts}, {which}on {} of {}",
            oldest.endpoint, oldest.tenant
        ),
        advice: "Each may or may not have run, so its retries do not run. `holdfast ctl key list TENANT --state \
            unresolved` lists them. Find out what ran, and record it with `holdfast ctl key resolve` or `resolve-all`.",
    })
}

/// The lists have the endpoint with the oldest key first. A sender or a worker usually finishes a younger one by itself.
pub(crate) fn of_waiting_work(
    paused: &[PausedEndpoint],
    kept: &[HeldEndpoint],
    sagas: &[HeldEndpoint],
    now_unix_ms: u64,
) -> Vec<Finding> {
    let pauses = paused.iter().take(MAX_OF_A_KIND).map(|PausedEndpoint { tenant, endpoint, is_whole, workers }| {
        let who = if *is_whole { "all workers".to_owned() } else { counted(*workers, "worker") };
        Finding {
            kind: &kinds::WORK_PAUSED,
            summary: format!("Work on {endpoint} of {tenant} is paused for {who}, whose attempts keep failing"),
            advice: "Their jobs or webhooks wait, so that no further keys are held. Remove the cause that the held keys \
                show. The first trial that succeeds ends the pause.",
        }
    });
    let is_overdue = |first: &&HeldEndpoint| first.oldest.unix_ms() + limits::ACKNOWLEDGE_AFTER_MS <= now_unix_ms;
    let events = kept.first().filter(is_overdue).map(|HeldEndpoint { tenant, endpoint, .. }| Finding {
        kind: &kinds::EVENTS_KEPT,
        summary: format!(
            "{} kept and not run, the oldest on {endpoint} of {tenant} for over an hour",
            counted(kept.iter().map(|one| one.keys).sum::<u64>(), "webhook event")
        ),
        advice: "Its sender may never deliver it again. Resolve its key if that is held, then send it with `holdfast ctl \
            key redeliver`.",
    });
    let unfinished = sagas.first().filter(is_overdue).map(|HeldEndpoint { tenant, endpoint, .. }| Finding {
        kind: &kinds::SAGAS_UNFINISHED,
        summary: format!(
            "{} unfinished, the oldest on {endpoint} of {tenant} for over an hour",
            counted(sagas.iter().map(|one| one.keys).sum::<u64>(), "saga")
        ),
        advice: "Their work is done in part, and their keys never expire. Run a worker that recovers them, or end them \
            with `holdfast ctl key resolve-all --sagas`.",
    });
    pauses.chain(events).chain(unfinished).collect()
}
