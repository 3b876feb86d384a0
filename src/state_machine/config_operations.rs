//! Applies changes of the cluster configuration and reports of traffic, and writes the audit log.

use std::sync::Arc;

use crate::cluster_config::audit::{AuditAction, AuditEntry};
use crate::cluster_config::{ConfigCommand, ConfigDecision, ConfigReply, Signature, decide};
use crate::state_machine::StateMachine;
use crate::store::{StoreError, StoredRow};
use crate::traffic::{self, Report};

impl StateMachine {
    pub(super) fn apply_config(&mut self, command: &ConfigCommand) -> ConfigReply {
        let ConfigDecision { reply, state, writes, audit } =
            decide(&self.state.cluster_config, command, self.state.log_time);
        if let Some(next) = state {
            self.unwritten.batch.put_config(&next, &writes);
            self.state.cluster_config = Arc::new(next);
        }
        if let Some(audited) = audit {
            self.audit(Some(&command.signature), audited.action, audited.target, audited.detail);
        }
        reply
    }

    /// Adds a report to the sums. It reads stored rows, so it has a write of its own.
    pub(super) fn apply_traffic(&mut self, report: &Report) -> Result<(), StoreError> {
        for write in traffic::decide(&self.store, report, self.state.log_time)? {
            self.unwritten.batch.put_traffic(&write);
        }
        Ok(())
    }

    /// Copies rows of a former single-region cluster to the global group.
    pub(super) fn copy_config(&mut self, rows: &[StoredRow]) {
        // Once it has regions, it has the whole configuration and decides on it alone.
        if self.store.id().is_global() && self.state.cluster_config.regions.is_empty() {
            self.unwritten.batch.put_config_rows(rows);
            self.unwritten.has_config_rows = true;
        }
    }

    /// Adds an operator's decision to the group's audit log.
    pub(super) fn audit(&mut self, signature: Option<&Signature>, action: AuditAction, target: String, detail: String) {
        let Some(signature) = signature.cloned() else { return };
        let sequence = self.state.next_audit.max(1);
        self.state.next_audit = sequence.saturating_add(1);
        let at = self.state.log_time;
        self.unwritten.batch.put_audit(&AuditEntry { sequence, at, signature, action, target, detail });
    }
}
