//! Applies the commands of a global group.

use std::collections::HashMap;

use crate::base::clock::Monotonic;
use crate::base::ids::{Digest, RecordKey};
use crate::consensus::state_machine::{ChangedKey, StateMachine};
use crate::rules::multi_region::{
    DecisionLimits, GlobalCommand, GlobalContext, GlobalDecision, GlobalRefusal, GlobalReply, RowWrite, decide,
};
use crate::storage::codec::batch::GlobalOperation;
use crate::storage::codec::payload::{from_shipped, shipping_label};
use crate::storage::store::StoreError;

impl StateMachine {
    /// Applies a command of a global group. It reads stored rows, so it has a write of its own.
    pub(super) fn apply_global(
        &mut self,
        operation: &GlobalOperation,
        received_at: Monotonic,
    ) -> Result<GlobalReply, StoreError> {
        let context = GlobalContext { now: self.state.log_time, clock: self.clock, limits: DecisionLimits::STANDARD };
        let rows = if let GlobalCommand::Sweep(sweep) = &operation.command {
            self.store.global_for_sweep(&sweep.keys)?
        } else {
            self.store.global()
        };
        let GlobalDecision { reply, writes } = decide(&rows, &operation.command, &context)?;
        let sent: HashMap<_, _> = operation.envelopes.iter().map(from_shipped).collect();
        // The label first: another key may have the same response, and not be erased.
        let sent =
            |key: &RecordKey, digest: &Digest| sent.get(&shipping_label(key, digest)).or_else(|| sent.get(digest));
        for write in &writes {
            if let RowWrite::Envelope(key, digest) = write
                && sent(key, digest).is_none()
                && !rows.has_envelope(key, digest)?
            {
                let why = "a completed key was sent without its response";
                return Ok(GlobalReply::Refused(GlobalRefusal::Malformed { at: 0, why }));
            }
        }
        for write in writes {
            self.unwritten.batch.put_global(&rows, &write)?;
            match write {
                RowWrite::Envelope(key, digest) => {
                    if let Some(bytes) = sent(&key, &digest) {
                        self.unwritten.batch.put_envelope(&key, &digest, bytes.clone());
                    }
                }
                RowWrite::Record(key, _) => {
                    self.unwritten.changes.push(ChangedKey { key, active_grant: None, attempt: None });
                }
                RowWrite::Home(name, home) => self.state.put_global_home(name, *home, received_at),
                RowWrite::Group(_)
                | RowWrite::Stream(..)
                | RowWrite::Consistency(..)
                | RowWrite::Task(..)
                | RowWrite::Entry(..)
                | RowWrite::Horizon(..) => {}
            }
        }
        Ok(reply)
    }
}
