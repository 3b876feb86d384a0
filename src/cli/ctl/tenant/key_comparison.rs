//! Checks that the new cluster of a moving tenant protects every key that the old one protects. The records decide, not
//! the time that has passed, so it also finds held keys and callers that were forgotten.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::anyhow;
use holdfast_client::proto::v1::{self, KeyState, KeySummary};

use crate::base::ids::TenantId;
use crate::base::limits;
use crate::cli::client::NodeConnection;
use crate::cli::ctl::{doubt, record_format};
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output;
use crate::cli::tenant_keys::TenantKeys;

/// How often a key that differs is read again, in six seconds: a caller changes the clusters one after the other.
const REREADS: u32 = 8;
/// How often a failed call is sent again, in 25 seconds, so that a long comparison survives an election.
const RESENDS: u32 = 10;
/// The first pause between two tries. Each further one is twice as long.
const FIRST_PAUSE: Duration = Duration::from_millis(25);
/// A second comparison reaches this far back before the first, for late replication and idle partitions.
const OVERLAP_MS: u64 = 600_000;
/// Number of missing keys that the error names.
const EXAMPLES: usize = 3;
/// Progress is printed after this number of pages.
const PAGES_PER_REPORT: u64 = 1_000;

/// A comparison that has passed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Compared {
    /// Log time of the old cluster when it began.
    began_unix_ms: u64,
}

/// Compares all keys, or those that have changed since an earlier comparison. Ends at the first page with a missing key.
pub(super) async fn compare(
    old: &NodeConnection,
    new: &NodeConnection,
    tenant: &TenantId,
    earlier: Option<Compared>,
) -> Result<Compared, CommandError> {
    // A change has the time of the clock, or log time if that is all that a region knows.
    let began_unix_ms = log_time(old).await?.min(crate::base::clock::wall_unix_ms());
    let since = earlier.map_or(0, |earlier| earlier.began_unix_ms.saturating_sub(OVERLAP_MS));
    let mut all = TenantKeys::new(old, status(old).await?.partitions, tenant.as_str(), "");
    let mut listed = 0;
    check_settled(old).await?;
    for number in 1_u64.. {
        let Some(mut keys) = with_retries(async || all.next_page().await).await? else { break };
        listed += keys.len() as u64;
        keys.retain(|key| key.changed_at_unix_ms >= since);
        for part in keys.chunks(*limits::LIST_KEYS.end() as usize) {
            let missing = find_missing(old, new, tenant, part.to_vec()).await?;
            if !missing.is_empty() {
                return Err(missing_keys(&missing).into());
            }
        }
        if number.is_multiple_of(PAGES_PER_REPORT) {
            output::emit_stderr(&format!("compared {} keys", output::count(listed)));
        }
    }
    check_settled(old).await?;
    Ok(Compared { began_unix_ms })
}

/// Waits until each other region has replicated its earlier grants, or has lost the right to make more.
pub(super) async fn wait_for_other_regions(node: &NodeConnection) -> Result<(), CommandError> {
    let cluster = with_retries(async || node.response(node.admin().regions(v1::RegionsRequest {}).await)).await?;
    if let Some(bounds) = cluster.bounds.filter(|_| cluster.regions.len() > 1) {
        let time = Duration::from_millis(bounds.max_unshipped_age_ms + u64::from(bounds.home_lease_ms));
        output::emit_stderr(&format!("waiting {time:?} for the last grants of other regions"));
        tokio::time::sleep(time).await;
    }
    Ok(())
}

/// Whether the new cluster alone treats a retry at least as strictly as the old one.
fn is_covered(old: &KeySummary, new: Option<&KeySummary>) -> bool {
    let state = new.map_or(KeyState::Absent, KeySummary::state);
    let has_checkpoint =
        old.checkpoint_name.is_empty() || new.is_some_and(|new| new.checkpoint_name == old.checkpoint_name);
    match old.state() {
        _ if state == KeyState::Completed => true,
        _ if !has_checkpoint => false,
        KeyState::Absent | KeyState::Released => true,
        // An earlier attempt that only the old cluster has seen may have lapsed.
        KeyState::Held => state == KeyState::Held && new.is_some_and(|new| new.attempt >= old.attempt),
        KeyState::Lapsed => matches!(state, KeyState::Lapsed | KeyState::OutcomeUnknown),
        KeyState::OutcomeUnknown => state == KeyState::OutcomeUnknown,
        KeyState::Completed | KeyState::Unspecified => false,
    }
}

/// Returns those of the old cluster's keys that stay uncovered.
async fn find_missing(
    old: &NodeConnection,
    new: &NodeConnection,
    tenant: &TenantId,
    mut keys: Vec<KeySummary>,
) -> Result<Vec<KeySummary>, CommandError> {
    let mut pauses = pauses(REREADS);
    while !keys.is_empty() {
        let there = summarize(new, tenant, &keys).await?;
        let there: BTreeMap<_, _> = there.iter().map(|summary| (&summary.key, summary)).collect();
        keys.retain(|key| !is_covered(key, there.get(&key.key).copied()));
        let Some(pause) = pauses.next().filter(|_| !keys.is_empty()) else { break };
        tokio::time::sleep(pause).await;
        keys = summarize(old, tenant, &keys).await?;
        // The new cluster may be the first to remove a record that has expired.
        let now = log_time(old).await?;
        keys.retain(|key| !(1..=now).contains(&key.expires_at_unix_ms));
    }
    Ok(keys)
}

async fn summarize(
    node: &NodeConnection,
    tenant: &TenantId,
    keys: &[KeySummary],
) -> Result<Vec<KeySummary>, CommandError> {
    let keys = keys.iter().map(|summary| summary.key.clone()).collect();
    let request = v1::SummarizeKeysRequest { tenant: tenant.to_string(), keys };
    Ok(with_retries(async || node.response(node.admin().summarize_keys(request.clone()).await)).await?.keys)
}

/// The latest log time of the node's partitions.
async fn log_time(node: &NodeConnection) -> Result<u64, CommandError> {
    Ok(status(node).await?.groups.iter().map(|group| group.log_time_unix_ms).max().unwrap_or(0))
}

async fn status(node: &NodeConnection) -> Result<v1::StatusResponse, CommandError> {
    with_retries(async || node.response(node.admin().status(v1::StatusRequest::default()).await)).await
}

/// Refuses while the list may lack keys that a lost region has granted, or that a restore has forgotten. The old cluster
/// refuses or flags those, and the new one would not.
async fn check_settled(node: &NodeConnection) -> Result<(), CommandError> {
    const UNLISTED: &str = "the old cluster may have granted keys that it cannot list";
    let homes = with_retries(async || node.response(node.admin().homes(v1::HomesRequest {}).await)).await?.homes;
    if !doubt::ended_epochs(&homes).is_empty() || homes.iter().any(|home| home.lease_over_ms > 0) {
        return Err(anyhow!("{UNLISTED}: wait until `holdfast ctl doubt` shows no epoch").into());
    }
    // A single region has no ended epochs, so only the gaps of this list show its restore.
    let mut request = v1::KeysInDoubtRequest::default();
    loop {
        let page = with_retries(async || node.response(node.admin().keys_in_doubt(request.clone()).await)).await?;
        if let Some(gap) = page.gaps.first() {
            return Err(anyhow!("{UNLISTED}: wait until `holdfast ctl doubt` no longer notes that {gap}").into());
        }
        if page.next.is_empty() {
            return Ok(());
        }
        request.after = page.next;
    }
}

async fn with_retries<T>(mut call: impl AsyncFnMut() -> Result<T, CommandError>) -> Result<T, CommandError> {
    for pause in pauses(RESENDS) {
        match call().await {
            Err(failed) if failed.exit == Exit::Unavailable => tokio::time::sleep(pause).await,
            result => return result,
        }
    }
    call().await
}

fn pauses(count: u32) -> impl Iterator<Item = Duration> {
    (0..count).map(|doublings| FIRST_PAUSE * (1 << doublings))
}

fn missing_keys(keys: &[KeySummary]) -> anyhow::Error {
    let describe = |key: &KeySummary| {
        let end = match key.expires_at_unix_ms {
            0 => "has to be completed or resolved".to_owned(),
            at => format!("expires at {}", output::rfc3339(at)),
        };
        let changed = output::rfc3339(key.changed_at_unix_ms);
        format!("{:?} of {} ({} at {changed}, {end})", key.key, key.endpoint, record_format::state_text(key.state))
    };
    anyhow!(
        "the new cluster lacks the outcome of some keys, such as {}. Repeat the command when they have expired, or \
         are resolved in both clusters. If one is recent, check that its caller has move_to",
        keys.iter().take(EXAMPLES).map(describe).collect::<Vec<_>>().join(", ")
    )
}

#[cfg(test)]
mod tests {
    use KeyState::{Absent, Completed, Held, Lapsed, OutcomeUnknown, Released};

    use super::*;

    /// The states of a first attempt in the new cluster that cover this record of the old one.
    fn covering(state: KeyState, attempt: u32, checkpoint: &str) -> Vec<KeyState> {
        let first = |state: KeyState| KeySummary { state: state.into(), attempt: 1, ..KeySummary::default() };
        let old = KeySummary { attempt, checkpoint_name: checkpoint.to_owned(), ..first(state) };
        let covers = |new: &KeyState| is_covered(&old, (*new != Absent).then(|| first(*new)).as_ref());
        [Absent, Released, Held, Lapsed, OutcomeUnknown, Completed].into_iter().filter(covers).collect()
    }

    #[test]
    fn a_key_that_may_have_been_executed_is_not_covered_by_a_free_one() {
        assert_eq!(covering(Completed, 1, ""), [Completed]);
        assert_eq!(covering(Lapsed, 1, ""), [Lapsed, OutcomeUnknown, Completed]);
        assert_eq!(covering(OutcomeUnknown, 1, ""), [OutcomeUnknown, Completed]);
        assert_eq!(covering(Held, 1, ""), [Held, Completed]);
        assert_eq!(covering(Held, 2, ""), [Completed], "the first attempt may have lapsed");
        assert_eq!(covering(Released, 2, ""), [Absent, Released, Held, Lapsed, OutcomeUnknown, Completed]);
        assert_eq!(covering(Released, 1, "charged"), [Completed], "a step would be repeated");
    }
}
