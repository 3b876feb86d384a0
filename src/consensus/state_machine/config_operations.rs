//! Applies changes of the cluster configuration and reports of traffic, and writes the audit log.

use std::sync::Arc;

use crate::consensus::state_machine::StateMachine;
use crate::rules::cluster_config::audit::{AuditAction, AuditEntry};
use crate::rules::cluster_config::decide::decide_dated;
use crate::rules::cluster_config::protection::{KeyringChange, ProtectionChange};
use crate::rules::cluster_config::{ConfigChange, ConfigCommand, ConfigDecision, ConfigReply, ConfigWrite, Signature};
use crate::rules::traffic::{self, Report};
use crate::storage::store::{StoreError, StoredRow};

impl StateMachine {
    pub(super) fn apply_config(&mut self, command: &ConfigCommand) -> ConfigReply {
        // The first keyring must not change the secret of a cluster key that has signed tokens.
        if let ConfigChange::Protection(ProtectionChange::Keys(change)) = &command.kind
            && let KeyringChange { expected_last_key_id: 0, root: Some(root), .. } = change
            && root.first_cluster_key != self.state.next_cluster_key()
        {
            return ConfigReply::Refused { why: "the cluster key was changed at the same time: retry".to_owned() };
        }
        let ConfigDecision { reply, state, writes, audit } =
            decide_dated(&self.state.cluster_config, command, self.state.log_time, self.date());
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

    /// Empties the keyring of a configuration that was handed over, so that keys which the global group destroys have no
    /// copy here. The empty keyring keeps a node that still reads this configuration from storing plaintext.
    pub(super) fn forget_keyring(&mut self) {
        let config = Arc::make_mut(&mut self.state.cluster_config);
        let keyring = Arc::make_mut(&mut config.protection).keyring.as_mut().map(Arc::make_mut);
        if let Some(keyring) = keyring.filter(|_| !self.state.founders.is_empty()) {
            keyring.keys.clear();
            keyring.root.wrapped_signing_secret.clear();
            self.unwritten.batch.put_config(config, &[ConfigWrite::Keyring]);
        }
    }

    /// Adds an operator's decision to the group's audit log.
    pub(super) fn audit(&mut self, signature: Option<&Signature>, action: AuditAction, target: String, detail: String) {
        let Some(signature) = signature.cloned() else { return };
        let sequence = self.state.next_audit.max(1);
        self.state.next_audit = sequence.saturating_add(1);
        let at = self.date();
        self.unwritten.batch.put_audit(&AuditEntry { sequence, at, signature, action, target, detail });
    }
}
