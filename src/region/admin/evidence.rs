//! Gathers the facts behind the reports of `holdfast governance`, as this node has applied them. All of it reads the
//! store, so it must not run on an async worker.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::base::ids::TenantId;
use crate::base::telemetry::metrics::{Overload, Page, catalog};
use crate::base::{clock, limits};
use crate::consensus::raft::Group;
use crate::region::Region;
use crate::region::failure::{Cause, Failure, LONGEST_RETRY, overloaded};
use crate::reports::governance::cadence;
use crate::reports::governance::evidence::{Evidence, Scope, Stored};
use crate::reports::governance::exercises::{DRILL_ENDPOINT, ExerciseLog};
use crate::rules::traffic::{Day, EndpointId};
use crate::storage::store::StoreError;

/// What a node keeps between reports.
pub(crate) struct ReportState {
    permits: Arc<Semaphore>,
    scraped_at_unix_ms: Mutex<Option<u64>>,
    /// The audit logs of the regional and the global group of partition 0. Drills and reviews are recorded in the one
    /// that decides the cluster configuration at their time.
    logs: Mutex<[ExerciseLog; 2]>,
}

impl Default for ReportState {
    fn default() -> Self {
        let permits = Arc::new(Semaphore::new(limits::MAX_RUNNING_REPORTS));
        Self { permits, scraped_at_unix_ms: Mutex::default(), logs: Mutex::default() }
    }
}

/// The facts behind the reports of governance.
#[derive(Clone, Copy)]
pub struct Reports<'a> {
    pub(in crate::region) region: &'a Region,
}

impl<'a> Reports<'a> {
    /// Permits one report for as long as the result exists.
    ///
    /// # Errors
    /// If as many are running as may.
    pub(crate) fn permit(self) -> Result<OwnedSemaphorePermit, Failure> {
        Arc::clone(&self.region.reports.permits).try_acquire_owned().map_err(|_| overloaded(Overload::Reports))
    }

    /// The evidence of some days, without listed endpoints, and whether it has the stored keys of all endpoints.
    ///
    /// # Errors
    /// If this node does not know the policies yet, or the store cannot be read.
    pub(crate) fn evidence(self, scope: Scope, days: Range<Day>) -> Result<(Evidence, bool), Failure> {
        let policies = self.region.config().policy_set()?;
        let logs = self.exercise_logs()?;
        let exercises = logs.iter().flat_map(ExerciseLog::exercises).cloned().collect();
        let first_audit_unix_ms = logs.iter().filter_map(ExerciseLog::oldest_unix_ms).min();
        let drill_tenants: BTreeSet<&str> = logs.iter().flat_map(ExerciseLog::drill_tenants).collect();
        let drill_tenants: BTreeSet<String> = drill_tenants.into_iter().map(str::to_owned).collect();
        drop(logs);
        let (mut stored, is_complete) = self.stored_keys(scope.tenant.as_ref());
        // Drills would otherwise lower the level that they are required for.
        stored.retain(|id, _| {
            let is_drill_tenant = |tenant: &TenantId| drill_tenants.contains(tenant.as_str());
            id.endpoint.as_str() != DRILL_ENDPOINT || !id.tenant.as_ref().is_some_and(is_drill_tenant)
        });
        let scraped_at_unix_ms = *lock(&self.region.reports.scraped_at_unix_ms);
        let evidence = Evidence {
            now_unix_ms: clock::wall_unix_ms(),
            scope,
            policies,
            traffic: self.region.traffic().summary(days)?,
            stored,
            listed: BTreeMap::new(),
            oldest_conflicts_unix_ms: self.oldest_conflict_times()?,
            scraped_at_unix_ms,
            exercises,
            first_audit_unix_ms,
            exposure: self.region.homes().exposure(),
        };
        Ok((evidence, is_complete))
    }

    /// Notes that the metrics are scraped, and writes the time until each review is due.
    pub(crate) fn write_reviews(self, page: &mut Page) {
        let now_unix_ms = clock::wall_unix_ms();
        *lock(&self.region.reports.scraped_at_unix_ms) = Some(now_unix_ms);
        let mut samples = page.metric(&catalog::REVIEW_DUE);
        if !self.region.config().is_recovered() {
            return;
        }
        // Read errors are reported by other metrics.
        let Ok(logs) = self.exercise_logs() else { return };
        let first_audit_unix_ms = logs.iter().filter_map(ExerciseLog::oldest_unix_ms).min();
        let [regional, global] = &*logs;
        for deadline in cadence::deadlines(&regional.exercises().chain(global.exercises()), first_audit_unix_ms) {
            let Some(due_unix_ms) = deadline.due_unix_ms else { continue };
            samples.value(&[&deadline.review], (i128::from(due_unix_ms) - i128::from(now_unix_ms)).div_euclid(1_000));
        }
    }

    /// The drills and reviews, with the entries that were added since the last call.
    fn exercise_logs(self) -> Result<MutexGuard<'a, [ExerciseLog; 2]>, Failure> {
        let owner = &self.region.config.client.owner;
        let groups = [owner.was_single_region.then_some(&owner.regional), owner.global.as_ref()];
        let mut logs = lock(&self.region.reports.logs);
        for (log, group) in logs.iter_mut().zip(groups) {
            let Some(group) = group else { continue };
            read_audit(group, log).map_err(|error| {
                Cause::other(format!("the audit log cannot be read: {error}"), LONGEST_RETRY).definite()
            })?;
        }
        Ok(logs)
    }

    /// The stored keys of one tenant or of all, and whether no endpoint is omitted.
    fn stored_keys(self, tenant: Option<&TenantId>) -> (BTreeMap<EndpointId, Stored>, bool) {
        let mut tenants: BTreeSet<TenantId> = tenant.into_iter().cloned().collect();
        for group in self.region.groups().filter(|_| tenant.is_none()) {
            // Copied tenant by tenant below, because the group applies no entry while its usage is read.
            let names: Vec<TenantId> = group.usages(|usages| {
                usages.tenants().take(limits::MAX_STORED_ENDPOINTS + 1).map(|(name, _)| name.clone()).collect()
            });
            tenants.extend(names);
        }
        let mut all = tenants.iter().flat_map(|tenant| {
            self.region.usage().by_endpoint(tenant).into_iter().map(move |(endpoint, usage)| {
                (EndpointId { tenant: Some(tenant.clone()), endpoint }, Stored { keys: usage.keys, bytes: usage.bytes })
            })
        });
        let stored = all.by_ref().take(limits::MAX_STORED_ENDPOINTS).collect();
        (stored, all.next().is_none())
    }

    /// When the oldest open conflict of each endpoint was found. `None` if there are too many, or if the endpoint of
    /// one is unknown.
    fn oldest_conflict_times(self) -> Result<Option<BTreeMap<EndpointId, u64>>, Failure> {
        let open = self.region.conflicts().oldest(None, limits::MAX_REPORTED_CONFLICTS + 1)?;
        if open.len() > limits::MAX_REPORTED_CONFLICTS {
            return Ok(None);
        }
        let mut oldest = BTreeMap::new();
        for (partition, id, task) in open {
            let conflict = self.region.conflicts().summary(partition, id, task)?;
            let Some(endpoint) = conflict.endpoint else { return Ok(None) };
            let id = EndpointId { tenant: Some(conflict.task.key.tenant), endpoint };
            oldest.entry(id).or_insert(conflict.task.found_at.unix_ms());
        }
        Ok(Some(oldest))
    }
}

/// Brings `log` up to date with the audit log of a group.
fn read_audit(group: &Group, log: &mut ExerciseLog) -> Result<(), StoreError> {
    let Some(oldest) = group.store().audit(log.oldest_sequence(), 1)?.pop() else { return Ok(()) };
    log.set_oldest(&oldest);
    loop {
        let page = group.store().audit(log.next_sequence(), limits::MAX_AUDIT_PAGE)?;
        page.iter().for_each(|entry| log.push(entry));
        if page.len() < limits::MAX_AUDIT_PAGE {
            return Ok(());
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
