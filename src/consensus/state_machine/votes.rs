//! Applies the commands of registration, and checks that a grant of a registered key has its vote.

use crate::base::ids::{FencingToken, RecordKey};
use crate::consensus::state_machine::{ChangedKey, OperationReply, StateMachine};
use crate::rules::multi_region::attempt::LOCAL_EPOCH;
use crate::rules::multi_region::registration::Registration;
use crate::rules::multi_region::vote_table::{CastVote, RegistrationCommand};
use crate::rules::reservation::record::Homing;
use crate::rules::reservation::{KeyReply, Record};
use crate::storage::codec::batch::KeyOperation;
use crate::storage::store::StoreError;

impl StateMachine {
    /// Returns `Done`, or `Raced` if the leader has to read the key again.
    pub(super) fn apply_registration(&mut self, command: &RegistrationCommand) -> Result<OperationReply, StoreError> {
        let is_done = match command {
            RegistrationCommand::Vote(cast) => self.cast_vote(cast),
            RegistrationCommand::End(below) => {
                self.state.home_mut(&below.home).end_registrations(below, &mut self.unwritten.batch);
                true
            }
            RegistrationCommand::DropVotes(drop) => {
                self.state.vote_floor = self.reader.change_votes(|table| {
                    table.drop_votes(drop, |key, votes| self.unwritten.batch.put_votes(key, votes));
                    table.floor()
                });
                true
            }
            RegistrationCommand::Discard { key, last, position, read_at } => {
                self.state.vote_floor = self.reader.change_votes(|table| table.raise_floor(*read_at));
                self.discard(key, *last, *position)?
            }
        };
        Ok(if is_done { OperationReply::Done } else { OperationReply::Key(KeyReply::Raced) })
    }

    fn cast_vote(&mut self, cast: &CastVote) -> bool {
        if cast.vote.is_revocable {
            let own = &cast.vote.registration;
            self.state.home_mut(&own.home).count_registration(own.number);
        }
        self.reader.change_votes(|table| {
            let is_cast = table.cast(cast);
            if is_cast {
                self.unwritten.batch.put_votes(&cast.key, table.of(&cast.key));
            }
            is_cast
        })
    }

    /// Whether a command that changes its record may do so. A grant of a registered key in an epoch needs the region's
    /// own vote, which cannot be revoked afterwards (R18).
    pub(super) fn redeem_vote(&mut self, operation: &KeyOperation) -> bool {
        let KeyOperation { key, home, homing, command, registration, .. } = operation;
        if *homing != Homing::Registered || command.epoch == LOCAL_EPOCH || !command.kind.may_grant() {
            return true;
        }
        // Voters drop their votes once the end is merged, so no grant may follow it in the stream.
        let is_open = |number: &u64| *number >= self.state.home(home).registrations.start;
        let Some(number) = registration.filter(is_open) else { return false };
        let own = Registration { home: home.clone(), epoch: command.epoch, number };
        self.reader.change_votes(|table| {
            let is_redeemed = table.redeem(key, &own);
            if is_redeemed {
                self.unwritten.batch.put_votes(key, table.of(key));
            }
            is_redeemed
        })
    }

    /// Removes a record of another home, unless it has changed or other regions still need it. Reads the written state.
    fn discard(&mut self, key: &RecordKey, last: FencingToken, position: u64) -> Result<bool, StoreError> {
        let Some(known) = self.store.sized_record(key)? else { return Ok(true) };
        let record = &known.0;
        if record.last_token() != Some(last) || record.position != position || self.is_in_outbox(key, record)? {
            return Ok(false);
        }
        self.unwritten.batch.remove_record(key, record);
        self.unwritten.usage.remove(&key.tenant, &known);
        self.unwritten.changes.push(ChangedKey { key: key.clone(), active_grant: None, attempt: None });
        self.record_cache.remove(key);
        Ok(true)
    }
}

/// Whether a command on a registered key meets tokens of another home, which numbers its grants by itself (R21).
/// `next_position` is that of the command's stream.
pub(super) fn meets_other_home(operation: &KeyOperation, record: &Record, next_position: u64) -> bool {
    let KeyOperation { home, homing, command, .. } = operation;
    let next = FencingToken { epoch: LOCAL_EPOCH, sequence: next_position };
    *homing == Homing::Registered
        && match command.epoch {
            LOCAL_EPOCH => command.kind.may_grant() && record.last_token() >= Some(next),
            _ => record.is_of_other_home(home),
        }
}
