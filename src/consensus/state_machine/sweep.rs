//! Removes expired records.

use std::collections::HashMap;
use std::time::Duration;

use crate::base::clock;
use crate::base::ids::{Epoch, HomeId, RecordKey};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::consensus::state_machine::state_reader::key_facts;
use crate::consensus::state_machine::{OperationReply, RegionalHome, StateMachine};
use crate::rules::reservation::Record;
use crate::rules::reservation::sweep::{SweepDecision, settled_since, sweep};
use crate::storage::store::StoreError;

impl StateMachine {
    /// Removes expired records, by the expiry index of the written state; nothing else is pending in this batch. Stops
    /// at the first record that is not replicated to all regions.
    pub(super) fn apply_sweep(
        &mut self,
        limit: u32,
        from: LogTime,
        settled: &[(HomeId, Epoch)],
    ) -> Result<OperationReply, StoreError> {
        if self.state.homes.values().any(RegionalHome::has_unreplicated_tail) {
            return Ok(OperationReply::Swept { removed: 0, took: Duration::ZERO });
        }
        let begun = clock::monotonic();
        let now = self.state.expiry_time();
        let due = self.store.due_records(from, now, usize::try_from(limit).unwrap_or(usize::MAX))?;
        let is_full = due.len() == usize::try_from(limit).unwrap_or(usize::MAX);
        let (mut last, mut is_blocked) = (None, false);
        let mut horizons = HashMap::new();
        let mut removed = 0_u32;
        for due in due {
            let key = &due.key;
            last = Some(due.at);
            let Some(known) = due.regional(&self.store)? else {
                return Err(StoreError::Damaged(format!("the expiry index names {key}, which has no record")));
            };
            let record = &known.0;
            let SweepDecision::Remove { raise_horizon_ms } =
                sweep(record, key_facts(key), settled_since(settled, key, record.home.as_ref()), now)
            else {
                continue;
            };
            if self.is_in_outbox(key, record)? {
                is_blocked = true;
                break;
            }
            self.unwritten.batch.remove_due(&due, record);
            self.unwritten.usage.remove(&key.tenant, &known);
            removed = removed.saturating_add(1);
            if let Some(time) = raise_horizon_ms {
                let horizon = horizons.entry((due.key.tenant, known.0.endpoint)).or_insert(0_u64);
                *horizon = time.max(*horizon);
            }
        }
        for ((tenant, endpoint), time) in horizons {
            let known = self.store.horizon(&tenant, &endpoint)?.unwrap_or_default();
            if time > known {
                self.unwritten.batch.put_horizon(&tenant, &endpoint, time);
            }
        }
        if let Some(last) = last {
            // Continue after `last` if every record that expires then was checked, or if a sweep of maximum size that
            // began there could remove none.
            let is_most = limit >= limits::MAX_RECORDS_PER_SWEEP;
            let is_passed = !is_blocked && (!is_full || (is_most && removed == 0 && last == from));
            self.reader.set_sweep_position(if is_passed { last.plus_ms(1) } else { last });
        }
        Ok(OperationReply::Swept { removed, took: clock::monotonic().since(begun) })
    }

    /// A log time by which every written record has expired, and no lost epoch hides a key any more.
    pub(super) fn last_deadline(&self) -> Result<LogTime, StoreError> {
        let now = self.state.log_time;
        let mut ahead_ms = limits::MAX_CLOCK_JUMP_MS;
        while !self.store.expired(now.plus_ms(ahead_ms), LogTime::from_unix_ms(u64::MAX), 1)?.is_empty() {
            ahead_ms = ahead_ms.saturating_add(ahead_ms / 4);
        }
        Ok(now.plus_ms(ahead_ms).max(self.state.hides_until()))
    }

    /// Whether the last mutations of a key are not replicated to all regions yet.
    pub(super) fn is_in_outbox(&self, key: &RecordKey, record: &Record) -> Result<bool, StoreError> {
        for (name, home) in self.state.homes.iter() {
            if home.has_unreplicated(name, key, record, &self.store)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
