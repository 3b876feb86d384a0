//! openraft's own test suite for log stores and state machines, on real databases. Its last part moves a snapshot
//! between two state machines; the tests of `snapshot_sender` cover that.

use std::io;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use super::cluster::{open_store, region};
use crate::base::ids::GroupId;
use crate::consensus::raft::LogThread;
use crate::consensus::raft::entry_applier::EntryApplier;
use crate::consensus::raft::log_store::GroupLog;
use crate::consensus::raft::types::Types;
use crate::consensus::state_machine::ApplyHooks;
use crate::storage::store::Store;

struct Builder;

/// The resources that a store needs, until a test has ended.
struct Resources {
    thread: LogThread,
    _store: Store,
    _directory: TempDir,
}

impl StoreBuilder<Types, GroupLog, EntryApplier, Resources> for Builder {
    async fn build(&self) -> Result<(Resources, GroupLog, EntryApplier), StorageError<Types>> {
        let directory = TempDir::new().unwrap();
        let store = open_store(directory.path());
        let (thread, handle) = LogThread::start(store.log()).unwrap();
        let log = GroupLog::open(GroupId(0), handle, store.group(GroupId(0)).synced_log_end().clone()).unwrap();
        let hooks = ApplyHooks { before: Box::new(|_| ()), after: Box::new(|_| ()), state_replaced: Box::new(|| ()) };
        let machine =
            EntryApplier::open(store.group(GroupId(0)), hooks, log.clone(), region(), Default::default()).unwrap();
        Ok((Resources { thread, _store: store, _directory: directory }, log, machine))
    }
}

type StorageSuite = Suite<Types, GroupLog, EntryApplier, Builder, Resources>;

async fn run<F, T>(test: F)
where
    F: Fn(GroupLog, EntryApplier) -> T,
    T: Future<Output = Result<(), io::Error>>,
{
    let (ground, log, machine) = Builder.build().await.unwrap();
    test(log, machine).await.unwrap();
    // The thread has a handle of the database, which must be closed before the process ends.
    ground.thread.join().await;
}

#[tokio::test]
async fn log_and_state_machine_report_a_consistent_initial_state() {
    run(StorageSuite::last_membership_in_log_initial).await;
    run(StorageSuite::last_membership_in_log).await;
    run(StorageSuite::last_membership_in_log_multi_step).await;
    run(StorageSuite::get_membership_initial).await;
    run(StorageSuite::get_membership_from_log_and_empty_sm).await;
    run(StorageSuite::get_membership_from_empty_log_and_sm).await;
    run(StorageSuite::get_membership_from_log_le_sm_last_applied).await;
    run(StorageSuite::get_membership_from_log_gt_sm_last_applied_1).await;
    run(StorageSuite::get_membership_from_log_gt_sm_last_applied_2).await;
    run(StorageSuite::get_initial_state_without_init).await;
    run(StorageSuite::get_initial_state_membership_from_empty_log_and_sm).await;
    run(StorageSuite::get_initial_state_membership_from_sm_inlog_is_smaller).await;
    run(StorageSuite::get_initial_state_membership_from_log_insm_is_smaller).await;
    run(StorageSuite::get_initial_state_with_state).await;
    run(StorageSuite::get_initial_state_last_log_gt_sm).await;
    run(StorageSuite::get_initial_state_last_log_lt_sm).await;
    run(StorageSuite::get_initial_state_inverted_log_order).await;
    run(StorageSuite::get_initial_state_conflict_at_same_index).await;
    run(StorageSuite::get_initial_state_log_ids).await;
    run(StorageSuite::get_initial_state_re_apply_committed).await;
}

#[tokio::test]
async fn the_log_store_passes_the_suite_of_openraft() {
    run(StorageSuite::save_vote).await;
    run(StorageSuite::get_log_entries).await;
    run(StorageSuite::limited_get_log_entries).await;
    run(StorageSuite::leader_bounded_stream).await;
    run(StorageSuite::entries_stream).await;
    run(StorageSuite::try_get_log_entry).await;
    run(StorageSuite::log_reader_reads_new_entries).await;
    run(StorageSuite::initial_logs).await;
    run(StorageSuite::get_log_state).await;
    run(StorageSuite::get_log_id).await;
    run(StorageSuite::last_id_in_log).await;
    run(StorageSuite::purge_logs_upto_0).await;
    run(StorageSuite::purge_logs_upto_5).await;
    run(StorageSuite::purge_logs_upto_20).await;
    run(StorageSuite::delete_logs_after_11).await;
    run(StorageSuite::delete_logs_after_5).await;
    run(StorageSuite::delete_logs_after_0).await;
    run(StorageSuite::delete_logs_after_none).await;
    run(StorageSuite::append_to_log).await;
}

#[tokio::test]
async fn the_state_machine_passes_the_suite_of_openraft() {
    run(StorageSuite::last_applied_state).await;
    run(StorageSuite::snapshot_meta).await;
    run(StorageSuite::snapshot_meta_optional).await;
    run(StorageSuite::apply_single).await;
    run(StorageSuite::apply_multiple).await;
}
