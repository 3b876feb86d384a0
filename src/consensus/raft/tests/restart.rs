//! The start of several groups of one node after a crash.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};

use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::cluster::{WAIT_LIMIT, open_store, region};
use crate::base::ids::{GroupId, PartitionId};
use crate::base::peer_proto::v1;
use crate::consensus::peers::Peers;
use crate::consensus::raft::{Address, Group, GroupSettings, LogThread};
use crate::consensus::state_machine::ApplyHooks;
use crate::storage::codec::batch::LogOperation;

/// Starts two groups, commits an entry in each, and ends them without a flush. They call `on_write` whenever they write
/// applied entries.
async fn run_until_crash(directory: &Path, on_write: impl Fn(GroupId) + Clone + Send + Sync + 'static) {
    let (store, at) = (open_store(directory), Address::default());
    let peers = Peers::new(at.node(1), v1::Facts::default());
    let (log, handle) = LogThread::start(store.log()).unwrap();
    let (cluster_id, founders) = ("c".to_owned(), [(1, at)].into());
    let settings = GroupSettings { node_id: 1, cluster_id, region: region(), founders, min_free_disk_bytes: 0 };
    let groups = [GroupId::regional(PartitionId(0)), GroupId::global(PartitionId(0))].map(|id| {
        let on_write = on_write.clone();
        let hooks = ApplyHooks {
            before: Box::new(move |_| on_write(id)),
            after: Box::new(|_| ()),
            state_replaced: Box::new(|| ()),
        };
        (store.group(id), hooks)
    });
    let mut tasks = JoinSet::new();
    for group in Group::start_all(groups.into(), &settings, &handle, &peers, &mut tasks).await.unwrap() {
        timeout(WAIT_LIMIT, group.leadership().wait_for(|now| now.leads)).await.unwrap().unwrap();
        group.propose(LogOperation::Tick).await.unwrap();
        // As a member of a larger group does. It then applies its log before it runs.
        group.log.mark_committed(group.state().applied.unwrap()).await.unwrap();
        group.shutdown().await;
    }
    tasks.shutdown().await;
    drop(handle);
    log.join().await;
}

/// Each group blocks in its first write until the other one writes too. The runtime has a single thread, so both get
/// there only on threads of their own.
#[tokio::test]
async fn groups_apply_their_logs_in_parallel_after_a_crash() {
    let directory = TempDir::new().unwrap();
    run_until_crash(directory.path(), |_| ()).await;

    let meeting = Arc::new((Mutex::new(BTreeSet::new()), Condvar::new()));
    let wait_for_the_other = move |id| {
        let (writers, changed) = &*meeting;
        let mut writers = writers.lock().unwrap();
        writers.insert(id);
        changed.notify_all();
        let (writers, _) = changed.wait_timeout_while(writers, WAIT_LIMIT, |writers| writers.len() < 2).unwrap();
        assert_eq!(writers.len(), 2, "group {id} keeps the other one from applying its log");
    };
    run_until_crash(directory.path(), wait_for_the_other).await;
}
