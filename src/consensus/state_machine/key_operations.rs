//! Applies commands on keys, and imports of what other regions granted.

use crate::base::ids::RecordKey;
use crate::consensus::state_machine::record_cache::SizedRecord;
use crate::consensus::state_machine::state_reader::key_facts;
use crate::consensus::state_machine::votes::meets_other_home;
use crate::consensus::state_machine::{ChangedKey, OperationReply, StateMachine, report_broken};
use crate::rules::cluster_config::Signature;
use crate::rules::cluster_config::audit::AuditAction;
use crate::rules::multi_region::attempt::{CommitPosition, LOCAL_EPOCH};
use crate::rules::multi_region::command::StreamChange;
use crate::rules::multi_region::outbox;
use crate::rules::reservation::command::{CommandKind, KeyVerdict};
use crate::rules::reservation::invariants::{Invariant, check_change, check_grant};
use crate::rules::reservation::pause::AttemptEvent;
use crate::rules::reservation::record::RecordState;
use crate::rules::reservation::{KeyCommand, KeyContext, KeyDecision, KeyReply, Record, check, import};
use crate::storage::codec::batch::{ImportOperation, KeyOperation};
use crate::storage::codec::payload;
use crate::storage::store::StoreError;

impl StateMachine {
    /// Applies a command as `decide` says, but trusts it with no invariant.
    pub(super) fn apply_key(
        &mut self,
        operation: &KeyOperation,
        decide: impl FnOnce(Option<&Record>, &KeyCommand, &KeyContext) -> KeyDecision,
    ) -> Result<OperationReply, StoreError> {
        let KeyOperation { key, home, homing, command, envelope, .. } = operation;
        let known = self.record_cache.read(key, &self.store)?;
        let record = known.as_deref().map(|(record, _)| record);
        let (now, facts, is_local) = (self.state.log_time, key_facts(key), command.epoch == LOCAL_EPOCH);
        let horizon_ms = if let (None, Some(_), CommandKind::Reserve(reserve)) = (record, facts.time_ms, &command.kind)
        {
            self.store.horizon(&key.tenant, &reserve.endpoint)?
        } else {
            None
        };
        if is_local {
            self.state.home_mut(home).begin_local_stream(home, &self.region);
        }
        let commit = self.state.home(home).next_commit(command.epoch);
        let (open_epoch, next_position) = commit.map_or((None, 0), |(epoch, position)| (Some(epoch), position));
        let context = KeyContext { open_epoch, next_position, now, clock: self.clock, key: facts, horizon_ms };
        if record.is_some_and(|record| meets_other_home(operation, record, next_position)) {
            return Ok(OperationReply::Key(KeyReply::Raced));
        }
        let decision = decide(record, command, &context);
        if let Some(mut next) = decision.record {
            if let Err(invariant) = check_change(record, &next) {
                return Ok(self.broken(invariant));
            }
            if !self.redeem_vote(operation) {
                return Ok(OperationReply::Key(KeyReply::Raced));
            }
            next.set_home(home, *homing, command.epoch);
            let mutation = |position| {
                let commit = CommitPosition { epoch: command.epoch, position, region: self.region.clone() };
                StreamChange::Key(Box::new(outbox::mutation_for(key, record, &next, &commit, &context)))
            };
            // Only commands of an open epoch change a record.
            self.state.home_mut(home).append(home, command.epoch, mutation, &mut self.unwritten.batch);
            let mut new_bytes = 0;
            if let Some(digest) = &decision.envelope {
                let is_new = record.is_none_or(|record| record.envelopes().all(|known| known != *digest));
                // Envelopes are stored by digest, so a response counts once even if several attempts completed with it.
                if is_new {
                    self.unwritten.batch.put_new_envelope(key, digest, envelope);
                    new_bytes = u64::try_from(envelope.len()).unwrap_or(u64::MAX);
                    next.envelope_bytes = next.envelope_bytes.saturating_add(new_bytes);
                } else if !self.store.stored_envelope(key, digest)?.is_some_and(|old| payload::is_erased(&old)) {
                    // A late attempt with the same response does not undo its erasure.
                    self.unwritten.batch.put_envelope(key, digest, envelope.clone());
                }
            }
            self.unwritten.usage.change(&key.tenant, record, &next, new_bytes);
            self.put_record(key, known.as_deref(), next);
            // The grant is stored all the same: a leader of an older program may have returned it.
            if let Err(invariant) = check_grant(record, &decision.reply) {
                return Ok(self.broken(invariant));
            }
        }
        // A key that stays held has got no verdict from its check.
        if let KeyReply::Resolved(state) = decision.reply
            && (state != RecordState::OutcomeUnknown || !matches!(command.kind, CommandKind::Check(_)))
            && let Some((signature, detail)) = audited_verdict(&command.kind)
        {
            self.audit(Some(&signature), AuditAction::ResolveKey, format!("key {key}"), detail);
        }
        Ok(OperationReply::Key(decision.reply))
    }

    /// Imports grants of the merged record into the regional record. No stream gets a mutation: all regions have them.
    pub(super) fn apply_import(&mut self, operation: &ImportOperation) -> Result<OperationReply, StoreError> {
        let ImportOperation { key, home, homing, epoch, import } = operation;
        let commit = self.state.home(home).next_commit(*epoch).filter(|(open, _)| open == epoch);
        let Some((_, next_position)) = commit else { return Ok(OperationReply::Done) };
        let known = self.record_cache.read(key, &self.store)?;
        let (now, facts) = (self.state.log_time, key_facts(key));
        let context = KeyContext {
            open_epoch: Some(*epoch),
            next_position,
            now,
            clock: self.clock,
            key: facts,
            horizon_ms: None,
        };
        let record = known.as_deref().map(|(record, _)| record);
        if record.is_some_and(|record| record.is_of_other_home(home)) {
            return Ok(OperationReply::Done);
        }
        if let Some(mut next) = import::import(record, import, &context) {
            if let Err(invariant) = check_change(record, &next) {
                return Ok(self.broken(invariant));
            }
            next.set_home(home, *homing, *epoch);
            self.put_record(key, known.as_deref(), next);
        }
        Ok(OperationReply::Done)
    }

    fn broken(&self, invariant: Invariant) -> OperationReply {
        report_broken(self.store.id(), invariant);
        OperationReply::Broken(invariant)
    }

    /// Stores a changed record with its indexes.
    fn put_record(&mut self, key: &RecordKey, before: Option<&SizedRecord>, next: Record) {
        let size = self.unwritten.batch.put_record(key, before.map(|(record, _)| record), &next);
        let state = next.state();
        if state != RecordState::InProgress && before.is_none_or(|(record, _)| record.state() != state) {
            self.reader.feed().push((self.unwritten.entry_index, self.date()), key, &next);
        }
        let attempt = AttemptEvent::of(before.map(|(record, _)| record), &next);
        let change = ChangedKey { key: key.clone(), active_grant: next.active_grant(), attempt };
        self.unwritten.changes.push(change);
        let next = (next, size);
        self.unwritten.usage.replace(&key.tenant, before, &next);
        self.record_cache.put(key, next);
    }
}

/// The signature and the detail of the audit entry, if the command is a verdict.
fn audited_verdict(kind: &CommandKind) -> Option<(Signature, String)> {
    let (prefix, verdict, actor, reason) = if let CommandKind::Resolve { verdict, actor, reason, .. } = kind {
        ("", verdict, &**actor, reason)
    } else if let CommandKind::Correct(correction) = kind {
        ("corrected: ", &correction.verdict, &*correction.actor, &correction.reason)
    } else if let CommandKind::Check(answer) = kind {
        ("", answer.verdict.as_ref()?, check::ACTOR, &answer.url)
    } else {
        return None;
    };
    let verdict = match verdict {
        KeyVerdict::Executed(_) => "executed",
        KeyVerdict::NotExecuted => "not executed",
    };
    Some((Signature { actor: actor.into(), reason: reason.clone() }, format!("{prefix}{verdict}")))
}
