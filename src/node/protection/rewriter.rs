//! Reads this node's replicas for each stage of a cleanup, until none has a payload that is to be erased or encrypted.
//!
//! All nodes read in about the same order, and the leader of a group proposes. The others wait for it, and propose only what it
//! has passed already, such as the responses of a region that has returned since.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::sleep;

use super::{POLL, StepError};
use crate::base::{clock, platform};
use crate::consensus::raft::Group;
use crate::region::admin::protection::{Payloads, RewritePage};
use crate::router::Router;
use crate::router::protection::RewriteCall;
use crate::rules::cluster_config::protection::{KeySelection, Protection, Stage};
use crate::storage::codec::batch::LogOperation;
use crate::storage::store::KeyQueue;

/// How long a follower leaves a replacement to the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run(router: Router) {
    let (region, mut done) = (router.region(), 0);
    loop {
        sleep(POLL).await;
        let config = region.cluster_config();
        let due = due_selections(&config.protection, done);
        if due.is_empty() {
            continue;
        }
        match pass(&router, &due).await {
            Ok(()) => done = config.protection.round(),
            Err(error) => tracing::debug!(%error, "payloads are not checked yet: it is tried again"),
        }
        region.protection().report().rewritten_round = done;
    }
}

/// The keys of the stages that began after the round `done`. `None` stands for all keys, and so for all stages.
fn due_selections(protection: &Protection, done: u64) -> BTreeSet<Option<KeySelection>> {
    let due = protection.cleanups.values().filter(|cleanup| cleanup.stage < Stage::Scrubbing && cleanup.round > done);
    let selections: BTreeSet<_> = due.map(|cleanup| cleanup.erases.clone()).collect();
    if selections.contains(&None) { [None].into() } else { selections }
}

async fn pass(router: &Router, due: &BTreeSet<Option<KeySelection>>) -> Result<(), StepError> {
    let region = router.region();
    for is_global in [false, true] {
        while router.catch_up().await.is_err() {
            sleep(POLL).await;
        }
        let groups: Vec<&Group> = region.all_groups().filter(|group| group.id().is_global() == is_global).collect();
        for group in &groups {
            for keys in due {
                let named = KeyQueue::new(group.store().scan_records(keys.as_ref()));
                rewrite_all(router, group, Payloads::Named(named)).await;
                if is_global {
                    rewrite_all(router, group, Payloads::Displaced { keys: keys.clone(), after: None }).await;
                }
            }
        }
        // An outbox has checkpoints as they were, and a batch in flight has responses. They end up in the global groups.
        let states: Vec<_> = groups.iter().map(|group| group.state()).collect();
        while groups.iter().zip(&states).any(|(group, then)| group.state().has_outbox_of(then)) {
            sleep(POLL).await;
        }
    }
    let has_keys =
        |group: &&Group| group.cluster_config().protection.keyring.as_ref().is_some_and(|all| !all.keys.is_empty());
    while let Some(first) = region.groups().next().filter(has_keys)
        && region.expansion().has_global_config()
    {
        // It fails on followers, which wait for the leader's.
        let _proposed = first.propose(LogOperation::ForgetKeyring).await;
        sleep(POLL).await;
    }
    // After a crash the node reads its flushed state until it has recovered. That must neither have a payload of a key
    // that is destroyed by then, nor a keyring in which such a key still encrypts.
    for group in region.all_groups() {
        group.store().persist().await?;
    }
    Ok(())
}

async fn rewrite_all(router: &Router, group: &Group, mut payloads: Payloads) {
    let mut advanced_at = clock::monotonic();
    loop {
        let step = async {
            let Some(RewritePage { passed, rewrites }) = read_page(router, group, &mut payloads).await? else {
                return Ok(true);
            };
            if passed > 0 || rewrites.is_empty() {
                advanced_at = clock::monotonic();
            }
            if !rewrites.is_empty() {
                let leads = group.leader().leads;
                if leads || clock::monotonic().since(advanced_at) > LEADER_TIMEOUT {
                    router.rewrite(&RewriteCall(group.id(), rewrites)).await?;
                }
                if !leads {
                    sleep(POLL).await;
                }
            }
            Ok::<_, StepError>(false)
        };
        match step.await {
            Ok(true) => return,
            Ok(false) => continue,
            Err(error) => tracing::debug!(group = %group.id(), %error, "payloads were not replaced: it is tried again"),
        }
        sleep(POLL).await;
    }
}

/// Reads a page, and pauses twice as long as that took, so that calls keep most of the node's time.
async fn read_page(router: &Router, group: &Group, payloads: &mut Payloads) -> Result<Option<RewritePage>, StepError> {
    let (router, group, mut left) = (router.clone(), group.clone(), payloads.clone());
    let began = clock::monotonic();
    let read = move || router.region().protection().next_page(&group, &mut left).map(|page| (page, left));
    let (page, left) = platform::run_blocking(read).await??;
    *payloads = left;
    sleep(clock::monotonic().since(began).saturating_mul(2)).await;
    Ok(page)
}
