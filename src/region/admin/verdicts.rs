//! Finds the verdicts of operators that a service has contradicted. `multi_region::verdicts` compares the records, and
//! `node/verdict_watch.rs` reports the result.

use std::collections::VecDeque;

use crate::base::ids::{IdempotencyKey, PartitionId, RecordKey, TenantId};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::region::Region;
use crate::region::failure::{Failure, storage_failure};
use crate::region::partition::Partition;
use crate::reports::health::kinds::MAX_OF_A_KIND;
use crate::rules::cluster_config::audit::{AuditAction, AuditEntry};
use crate::rules::cluster_config::{ConfigChange, ConfigCommand, Signature};
use crate::rules::multi_region::verdicts::{self, Evidence};
use crate::rules::reservation::Record;

/// Keys of a partition that one step checks. Each costs two reads.
const KEYS_PER_STEP: usize = 64;
/// In the reason of an audit entry that reports another outcome than a verdict's.
const CONTRADICTED: &str = "is contradicted";
/// How long such a report is a finding, in milliseconds: until every shift has seen it.
const SHOWN_MS: u64 = 24 * 3_600_000;

/// The keys of one partition that have a verdict. The audit log names them, so nothing else is stored.
#[derive(Debug, Default)]
pub(crate) struct ResolvedKeys {
    /// The number of the first audit entry that was not read.
    next_entry: u64,
    /// The key that is checked next comes first.
    keys: VecDeque<RecordKey>,
}

/// A verdict that differs from what the service has reported.
#[derive(Debug)]
pub(crate) struct Contradiction {
    /// `false` if the responses differ only in headers or body, as most that an operator has written do.
    pub is_other_outcome: bool,
    target: String,
    reason: String,
}

/// The keys whose verdict was contradicted of late. The audit log of the cluster has them, so every node knows them.
#[derive(Debug, Default)]
pub(crate) struct ContradictedKeys {
    /// The number of the first audit entry that was not read.
    next_entry: u64,
    /// The newest comes last.
    keys: VecDeque<(LogTime, RecordKey)>,
}

impl ContradictedKeys {
    /// Reads the new audit entries, and returns the newest keys. Blocks on the disk.
    pub(crate) fn update(&mut self, region: &Region, now_unix_ms: u64) -> Vec<RecordKey> {
        let store = region.config.client.group().store();
        // An entry that cannot be read is tried again at the next call.
        while let Some(page) = store.audit(self.next_entry, limits::MAX_AUDIT_PAGE).ok().filter(|page| !page.is_empty())
        {
            for entry in page {
                self.next_entry = entry.sequence.saturating_add(1);
                let is_report = entry.detail.is_empty() && entry.signature.reason.contains(CONTRADICTED);
                self.keys.extend(key_of(&entry).filter(|_| is_report).map(|key| (entry.at, key)));
            }
            self.keys.drain(..self.keys.len().saturating_sub(MAX_OF_A_KIND));
        }
        self.keys.retain(|(at, _)| at.plus_ms(SHOWN_MS).unix_ms() > now_unix_ms);
        self.keys.iter().map(|(_, key)| key.clone()).collect()
    }
}

impl ResolvedKeys {
    /// Whether [`ResolvedKeys::step`] has anything to read.
    #[must_use]
    pub(crate) fn has_work(&self, region: &Region, partition: PartitionId) -> bool {
        !self.keys.is_empty()
            || region.group(partition).is_some_and(|group| group.state().next_audit > self.next_entry.max(1))
    }

    /// Reads new verdicts, and checks the next keys. A key is dropped once it is returned, or its record is removed.
    /// Blocks on the disk.
    ///
    /// # Errors
    /// If stored data cannot be read. Keys may be missing in this value then.
    pub(crate) fn step(&mut self, region: &Region, partition: PartitionId) -> Result<Vec<Contradiction>, Failure> {
        let partition = region.partitions.by_id(partition)?;
        for entry in partition.read(partition.group.store().audit(self.next_entry, limits::MAX_AUDIT_PAGE))? {
            self.next_entry = entry.sequence.saturating_add(1);
            // The report of a contradiction has no detail.
            self.keys.extend(key_of(&entry).filter(|_| !entry.detail.is_empty()));
            if self.keys.len() as u64 > limits::MAX_AUDIT_ENTRIES {
                self.keys.pop_front();
            }
        }
        let mut found = Vec::new();
        for key in self.keys.drain(..self.keys.len().min(KEYS_PER_STEP)).collect::<Vec<_>>() {
            let Some(own) = partition.read(partition.group.record(&key))? else { continue };
            match check(partition, &key, &own)? {
                Some(contradiction) => found.push(contradiction),
                None => self.keys.push_back(key),
            }
        }
        Ok(found)
    }
}

impl Contradiction {
    /// Returns those that the audit log lacks, as this node has applied it, each once. Blocks on the disk.
    ///
    /// # Errors
    /// If the audit log cannot be read.
    pub(crate) fn unreported(region: &Region, mut found: Vec<Self>) -> Result<Vec<Self>, Failure> {
        found.sort_by(|one, other| one.target.cmp(&other.target));
        found.dedup_by(|one, other| one.target == other.target);
        let mut from = 0;
        loop {
            let page = region.config.client.group().store().audit(from, limits::MAX_AUDIT_PAGE);
            let page = page.map_err(|error| storage_failure(&error))?;
            let Some(last) = page.last() else { return Ok(found) };
            from = last.sequence.saturating_add(1);
            found.retain(|one| {
                !page.iter().any(|entry| entry.target == one.target && *entry.signature.reason == one.reason)
            });
        }
    }

    /// The command that writes its audit entry. It has the action of the verdict, which every version can store.
    #[must_use]
    pub(crate) fn into_note(self) -> ConfigCommand {
        ConfigCommand {
            signature: Signature { actor: "holdfast".into(), reason: self.reason.into() },
            kind: ConfigChange::Note { action: AuditAction::ResolveKey, target: self.target },
        }
    }
}

/// The key of an entry that records a verdict, or reports on one.
fn key_of(entry: &AuditEntry) -> Option<RecordKey> {
    let is_verdict = entry.action == AuditAction::ResolveKey;
    let (tenant, key) = entry.target.strip_prefix("key ").filter(|_| is_verdict)?.split_once('/')?;
    Some(RecordKey { tenant: TenantId::parse(tenant).ok()?, key: IdempotencyKey::parse(key).ok()? })
}

fn check(partition: &Partition, key: &RecordKey, own: &Record) -> Result<Option<Contradiction>, Failure> {
    let homes = partition.global_view.as_ref().map(|view| view.replica.group().homes());
    let merged = partition.merged_record(key)?;
    let home = homes.as_ref().zip(merged.as_ref()).and_then(|(homes, merged)| homes.get(&merged.home));
    let Some((token, evidence)) = verdicts::evidence(own, merged.as_ref(), home) else { return Ok(None) };
    let difference = match evidence {
        Evidence::Executed => {
            Some("it says that nothing was executed, and the service has reported a response".to_owned())
        }
        Evidence::NotExecuted => {
            Some("it has a response, and the region that has returned knows of no execution".to_owned())
        }
        Evidence::OtherResponses { verdict, reported } => {
            let read = |digest| partition.response(key, digest, verdict.completed_at);
            let Some(recorded) = read(verdict.envelope)?.map(|response| response.status) else { return Ok(None) };
            let reported = reported.into_iter().map(read).collect::<Result<Option<Vec<_>>, _>>()?;
            let Some(reported) = reported else { return Ok(None) };
            let other = reported.iter().map(|response| response.status).find(|status| *status != recorded);
            other.map(|other| format!("it has status {recorded}, and the service has reported status {other}"))
        }
    };
    let reason = match &difference {
        Some(difference) => format!("the verdict on grant {token} {CONTRADICTED}: {difference}"),
        None => format!(
            "the verdict on grant {token} has the same status as the service's response, but other headers or another body"
        ),
    };
    Ok(Some(Contradiction { is_other_outcome: difference.is_some(), target: format!("key {key}"), reason }))
}
