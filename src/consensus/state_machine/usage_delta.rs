//! The usage of keys that a batch adds and removes.

use std::collections::BTreeMap;

use crate::base::ids::{EndpointName, TenantId};
use crate::base::telemetry::metrics;
use crate::consensus::state_machine::record_cache::SizedRecord;
use crate::rules::cluster_config::usage::{PartitionUsage, RecordSize, Usage};
use crate::rules::reservation::Record;
use crate::storage::store::GroupBatch;

/// The changes of a batch to the records of each endpoint.
#[derive(Default)]
pub(super) struct UsageDelta(BTreeMap<(TenantId, EndpointName), EndpointDelta>);

/// Usage that a batch adds and removes, where a replaced record counts as both, and the number of records by change.
#[derive(Default)]
struct EndpointDelta {
    added_usage: Usage,
    removed_usage: Usage,
    created: u64,
    completed: u64,
    removed: u64,
    envelope_bytes: u64,
}

const fn usage_of((_, RecordSize(bytes)): &SizedRecord) -> Usage {
    Usage { keys: 1, bytes: *bytes }
}

impl UsageDelta {
    /// Counts the replacement of a record.
    pub(super) fn replace(&mut self, tenant: &TenantId, before: Option<&SizedRecord>, after: &SizedRecord) {
        if let Some(before) = before {
            self.subtract(tenant, before);
        }
        let of = self.endpoint_delta(tenant, &after.0);
        of.added_usage = of.added_usage.plus(usage_of(after));
    }

    /// Counts a command that changed a record and added so many bytes of envelopes.
    pub(super) fn change(&mut self, tenant: &TenantId, before: Option<&Record>, after: &Record, envelope_bytes: u64) {
        let completed = before.is_none_or(|before| before.answer.is_none()) && after.answer.is_some();
        let of = self.endpoint_delta(tenant, after);
        of.created = of.created.saturating_add(before.is_none().into());
        of.completed = of.completed.saturating_add(completed.into());
        of.envelope_bytes = of.envelope_bytes.saturating_add(envelope_bytes);
    }

    /// Counts a record that a sweep removed.
    pub(super) fn remove(&mut self, tenant: &TenantId, record: &SizedRecord) {
        self.subtract(tenant, record);
        let of = self.endpoint_delta(tenant, &record.0);
        of.removed = of.removed.saturating_add(1);
    }

    fn subtract(&mut self, tenant: &TenantId, record: &SizedRecord) {
        let of = self.endpoint_delta(tenant, &record.0);
        of.removed_usage = of.removed_usage.plus(usage_of(record));
    }

    /// Adds the changes to the totals, and writes the new ones with the batch.
    pub(super) fn add_to(&self, totals: &mut PartitionUsage, batch: &mut GroupBatch) {
        use metrics::Change::{Completed, Created, Removed};
        for ((tenant, endpoint), of) in &self.0 {
            totals.adjust(tenant, endpoint, of.added_usage, of.removed_usage);
            batch.put_usage(tenant, endpoint, totals.of(tenant, endpoint));
            let changes = [(Created, of.created), (Completed, of.completed), (Removed, of.removed)];
            if of.envelope_bytes > 0 || changes.iter().any(|(_, records)| *records > 0) {
                metrics::count_record_changes(tenant, endpoint, &changes, of.envelope_bytes);
            }
        }
    }

    fn endpoint_delta(&mut self, tenant: &TenantId, record: &Record) -> &mut EndpointDelta {
        self.0.entry((tenant.clone(), record.endpoint.clone())).or_default()
    }
}
