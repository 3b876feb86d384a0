//! Encodes and decodes the operations of a log entry.

mod direct;
mod key_commands;
mod regional;

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;

use crate::base::ids::{Epoch, HomeId, RecordKey};
use crate::base::time::LogTime;
use crate::rules::cluster_config;
use crate::rules::multi_region;
use crate::rules::multi_region::vote_table::RegistrationCommand;
use crate::rules::reservation::command::{CommandKind, KeyCommand};
use crate::rules::reservation::import::Import;
use crate::rules::reservation::record::Homing;
use crate::rules::traffic::Report;
use crate::storage::codec::batch::key_commands::{NameCache, key_from, key_to};
use crate::storage::codec::batch::regional::{epoch_from, epoch_to, import_from, import_to};
use crate::storage::codec::cluster_config::{command_from, command_to, signature_from, signature_to};
use crate::storage::codec::payload::{KeyRewrite, rewrites_from, rewrites_to};
use crate::storage::codec::record::home_from;
use crate::storage::codec::registration;
use crate::storage::codec::traffic::{report_from, report_to};
use crate::storage::codec::{self, CodecError, pb, required, wire};

const WHAT: &str = "a log entry";
/// Bytes of a log entry beside its operations, at most.
const ENTRY_BYTES: usize = 64;

/// Operations in one log entry, decided in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The leader's wall clock, in milliseconds since the Unix epoch.
    pub clock_unix_ms: u64,
    /// What people see of these operations gets the time of that clock. From version 18 of the cluster.
    pub is_dated: bool,
    /// The operations.
    pub operations: Vec<LogOperation>,
}

/// An operation of a regional or global group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOperation {
    /// A command on one key.
    Key(Box<KeyOperation>),
    /// Removes a bounded number of expired records.
    Sweep {
        /// The maximum number of records.
        limit: u32,
        /// Only records that expired at this log time or later.
        from: LogTime,
        /// Each home with the first epoch from which on all are settled. Keys of earlier epochs stay: another region
        /// may have granted them without having replicated that.
        settled: Vec<(HomeId, Epoch)>,
    },
    /// Advances log time.
    Tick,
    /// Lets log time advance by what elapses from this entry on, while a jump of the clock is not accepted.
    FollowElapsedTime,
    /// An operator accepts a clock that jumped ahead.
    AcceptClock {
        /// Up to this clock reading, in milliseconds since the Unix epoch.
        up_to_unix_ms: u64,
        /// The skipped time does not count toward the deadlines that are set. `false` before version 13 of the cluster.
        delays_expiry: bool,
        /// Who accepts it, and why. `None` in entries from before the audit existed.
        signature: Option<cluster_config::Signature>,
    },
    /// Opens an epoch of a home.
    Open {
        /// The home.
        home: HomeId,
        /// The epoch.
        epoch: Epoch,
        /// The incarnation of the region whose stream starts here.
        incarnation: u64,
        /// The log time until which this region may have granted keys from before the epoch without having a record: it
        /// was restored. 0 if its records are complete.
        hides_until: LogTime,
    },
    /// Adds a cluster key and makes it the current one.
    RotateClusterKey {
        /// Its number.
        key_id: u32,
        /// Its secret.
        secret: [u8; 32],
        /// Who rotates the key, and why. `None` for the first key, which is created automatically.
        signature: Option<cluster_config::Signature>,
    },
    /// Changes the cluster configuration.
    Config(Box<cluster_config::ConfigCommand>),
    /// A command of a global group.
    Global(Box<GlobalOperation>),
    /// Changes the regional state of a home: opens, seals or forgets an epoch, or records a restore.
    Epoch {
        /// The home.
        home: HomeId,
        /// The command.
        command: multi_region::regional_epoch::EpochCommand,
    },
    /// Marks a stream as replicated up to a position, and removes a bounded part of it from the outbox.
    TruncateOutbox {
        /// The stream's home.
        home: HomeId,
        /// Its epoch.
        epoch: Epoch,
        /// The last replicated position.
        up_to: u64,
    },
    /// Imports grants of other regions from the merged record of a key.
    Import(Box<ImportOperation>),
    /// Prepares a single-region cluster for a second region: the voters create the global groups, which decide on the
    /// cluster configuration from then on.
    PrepareExpansion,
    /// Copies rows of the cluster configuration and of traffic from the regional group of a single-region cluster to the
    /// global group.
    CopyConfig(Vec<(Bytes, Bytes)>),
    /// Adds a report to the traffic of the current day.
    Traffic(Arc<Report>),
    /// A command that belongs to the registration of untagged keys.
    Registration(Box<RegistrationCommand>),
    /// Encrypts or erases stored payloads. It names each key once.
    Rewrite(Vec<KeyRewrite>),
    /// Removes the wrapped secrets from the configuration that a region has handed to the global group.
    ForgetKeyring,
}

/// A command on one key, with its response envelope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyOperation {
    /// The key.
    pub key: RecordKey,
    /// Its home.
    pub home: HomeId,
    /// How it has that home.
    pub homing: Homing,
    /// The number of the registration that permits a grant of a registered key.
    pub registration: Option<u64>,
    /// The command.
    pub command: KeyCommand,
    /// The bytes of the stored envelope. Empty if the command has none.
    pub envelope: Bytes,
}

/// A command of a global group, with the response envelopes of its mutations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GlobalOperation {
    /// The command.
    pub command: multi_region::GlobalCommand,
    /// The envelopes, as [`to_shipped`](crate::storage::codec::payload::to_shipped) writes them.
    pub envelopes: Vec<Bytes>,
}

/// The grants of other regions that a region imports for one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportOperation {
    /// The key.
    pub key: RecordKey,
    /// Its home.
    pub home: HomeId,
    /// How it has that home.
    pub homing: Homing,
    /// The epoch in which it was proposed. In any other it is void.
    pub epoch: Epoch,
    /// What is imported.
    pub import: Import,
}

impl LogOperation {
    /// Whether the operation needs a log entry of its own: it reads more than records, and only what is written
    /// already.
    #[must_use]
    pub(crate) fn needs_own_entry(&self) -> bool {
        match self {
            Self::Sweep { .. } | Self::Global(_) | Self::CopyConfig(_) | Self::Traffic(_) | Self::Rewrite(_) => true,
            Self::Registration(command) => matches!(**command, RegistrationCommand::Discard { .. }),
            Self::AcceptClock { delays_expiry, .. } => *delays_expiry,
            Self::Key(_)
            | Self::Tick
            | Self::FollowElapsedTime
            | Self::Open { .. }
            | Self::RotateClusterKey { .. }
            | Self::Config(_)
            | Self::Epoch { .. }
            | Self::TruncateOutbox { .. }
            | Self::Import(_)
            | Self::ForgetKeyring
            | Self::PrepareExpansion => false,
        }
    }

    /// Approximate size of the operation in a log entry, in bytes.
    #[must_use]
    pub(crate) fn weight(&self) -> usize {
        match self {
            Self::Key(operation) => operation.envelope.len() + payload_bytes(&operation.command.kind) + 256,
            Self::Sweep { .. }
            | Self::Tick
            | Self::FollowElapsedTime
            | Self::AcceptClock { .. }
            | Self::Open { .. }
            | Self::Epoch { .. }
            | Self::TruncateOutbox { .. }
            | Self::PrepareExpansion
            | Self::ForgetKeyring
            | Self::RotateClusterKey { .. } => 64 + 1024,
            Self::Config(command) => command.weight(),
            Self::Global(operation) => home_to(operation).encoded_len(),
            Self::Import(operation) => import_to(operation).encoded_len(),
            Self::CopyConfig(rows) => rows.iter().map(|(key, value)| key.len() + value.len() + 16).sum(),
            Self::Traffic(report) => report.weight(),
            Self::Registration(_) => 512,
            Self::Rewrite(rewrites) => rewrites.iter().map(KeyRewrite::weight).sum(),
        }
    }

    /// Bytes of the responses that the operation has in a log entry.
    fn envelope_bytes(&self) -> usize {
        if let Self::Key(operation) = self {
            operation.envelope.len()
        } else if let Self::Global(operation) = self {
            operation.envelopes.iter().map(Bytes::len).sum()
        } else {
            0
        }
    }
}

fn payload_bytes(kind: &CommandKind) -> usize {
    match kind {
        CommandKind::Checkpoint { checkpoint, .. } => checkpoint.data.len(),
        CommandKind::Keep(keep) => keep.delivery.data.len(),
        CommandKind::Reserve(_)
        | CommandKind::Complete(_)
        | CommandKind::Release { .. }
        | CommandKind::Extend { .. }
        | CommandKind::Claim { .. }
        | CommandKind::Resolve { .. }
        | CommandKind::Lapse { .. }
        | CommandKind::Void { .. }
        | CommandKind::Presume(_)
        | CommandKind::Check(_)
        | CommandKind::Correct(_) => 0,
    }
}

/// Encodes a batch. It has no format byte, since the surrounding entry has one.
#[must_use]
pub fn encode(batch: &Batch) -> Bytes {
    let mut bytes = Vec::new();
    write_batch(&mut bytes, batch);
    bytes.into()
}

/// Encodes the log entry that has a batch, equal to the message [`pb::Entry`]. Responses are copied once.
#[must_use]
pub(crate) fn encode_entry(id: &pb::LogId, batch: &Batch) -> Bytes {
    let envelope_bytes = batch.operations.iter().map(LogOperation::envelope_bytes).sum();
    let mut bytes = Vec::with_capacity(batch.operations.iter().map(LogOperation::weight).sum::<usize>() + ENTRY_BYTES);
    bytes.push(codec::FORMAT);
    wire::message(&mut bytes, 1, id);
    wire::nested_of_about(&mut bytes, 3, envelope_bytes, |to| write_batch(to, batch));
    bytes.into()
}

fn write_batch(to: &mut Vec<u8>, batch: &Batch) {
    wire::number(to, 1, batch.clock_unix_ms);
    batch.operations.iter().for_each(|operation| direct::write_operation(to, operation));
    wire::number(to, 3, batch.is_dated.into());
}

/// Decodes a batch.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode(bytes: Bytes) -> Result<Batch, CodecError> {
    let message = pb::Batch::decode(bytes).map_err(|source| CodecError::Message { what: WHAT, source })?;
    let mut names = NameCache::default();
    let operations = message.operations.into_iter().map(|operation| operation_with(operation, &mut names));
    let operations = operations.collect::<Result<_, _>>()?;
    Ok(Batch { clock_unix_ms: message.clock_unix_ms, is_dated: message.dated, operations })
}

/// Encodes one operation.
#[must_use]
pub(crate) fn operation_to(operation: &LogOperation) -> pb::Operation {
    use pb::operation::Kind as To;
    pb::Operation {
        kind: Some(match operation {
            LogOperation::Key(operation) => To::Key(key_to(operation)),
            LogOperation::Sweep { limit, from, settled } => To::Sweep(pb::Sweep {
                limit: *limit,
                from_unix_ms: from.unix_ms(),
                settled: settled.iter().map(settled_to).collect(),
            }),
            LogOperation::Tick => To::Tick(pb::Tick {}),
            LogOperation::FollowElapsedTime => To::FollowElapsedTime(pb::Blank {}),
            LogOperation::AcceptClock { up_to_unix_ms, delays_expiry, signature } => {
                let signature = signature.as_ref().map(signature_to);
                To::AcceptClock(pb::AcceptClock {
                    up_to_unix_ms: *up_to_unix_ms,
                    delays_expiry: *delays_expiry,
                    signature,
                })
            }
            LogOperation::Open { home, epoch, incarnation, hides_until } => To::Open(pb::Open {
                home: home.as_str().to_owned(),
                epoch: epoch.0,
                incarnation: *incarnation,
                hides_until_unix_ms: hides_until.unix_ms(),
            }),
            LogOperation::RotateClusterKey { key_id, secret, signature } => {
                To::RotateClusterKey(pb::RotateClusterKey {
                    key_id: *key_id,
                    secret: Bytes::copy_from_slice(secret),
                    signature: signature.as_ref().map(signature_to),
                })
            }
            LogOperation::Config(command) => To::Control(command_to(command)),
            LogOperation::Global(operation) => To::Home(home_to(operation)),
            LogOperation::Epoch { home, command } => To::Epoch(epoch_to(home, *command)),
            LogOperation::TruncateOutbox { home, epoch, up_to } => {
                To::TruncateOutbox(pb::TruncateOutbox { home: home.to_string(), epoch: epoch.0, up_to: *up_to })
            }
            LogOperation::Import(operation) => To::Import(import_to(operation)),
            LogOperation::PrepareExpansion => To::Span(pb::Blank {}),
            LogOperation::CopyConfig(rows) => To::Inherit(inherit_to(rows)),
            LogOperation::ForgetKeyring => To::ForgetKeyring(pb::Blank {}),
            LogOperation::Rewrite(rewrites) => To::Rewrite(rewrites_to(rewrites)),
            LogOperation::Traffic(report) => To::Traffic(report_to(report)),
            LogOperation::Registration(command) => To::Registration(registration::command_to(command)),
        }),
    }
}

fn inherit_to(rows: &[(Bytes, Bytes)]) -> pb::Inherit {
    let row = |(key, value): &(Bytes, Bytes)| pb::InheritedRow { key: Bytes::clone(key), value: Bytes::clone(value) };
    pb::Inherit { rows: rows.iter().map(row).collect() }
}

fn settled_to((home, since): &(HomeId, Epoch)) -> pb::SettledHome {
    pb::SettledHome { home: home.as_str().to_owned(), since_epoch: since.0 }
}

fn settled_from(settled: pb::SettledHome) -> Result<(HomeId, Epoch), CodecError> {
    Ok((home_from(&settled.home, WHAT)?, Epoch(settled.since_epoch)))
}

/// Decodes an operation.
///
/// # Errors
/// If it is damaged or of a newer version.
pub(crate) fn operation_from(operation: pb::Operation) -> Result<LogOperation, CodecError> {
    operation_with(operation, &mut NameCache::default())
}

fn operation_with(operation: pb::Operation, names: &mut NameCache) -> Result<LogOperation, CodecError> {
    use pb::operation::Kind as From;
    Ok(match required(operation.kind, WHAT, "operation")? {
        From::Key(command) => LogOperation::Key(Box::new(key_from(command, names)?)),
        From::Sweep(sweep) => LogOperation::Sweep {
            limit: sweep.limit,
            from: LogTime::from_unix_ms(sweep.from_unix_ms),
            settled: sweep.settled.into_iter().map(settled_from).collect::<Result<_, _>>()?,
        },
        From::Tick(_) => LogOperation::Tick,
        From::FollowElapsedTime(_) => LogOperation::FollowElapsedTime,
        From::AcceptClock(accept) => LogOperation::AcceptClock {
            up_to_unix_ms: accept.up_to_unix_ms,
            delays_expiry: accept.delays_expiry,
            signature: accept.signature.map(signature_from),
        },
        From::Open(open) => LogOperation::Open {
            home: home_from(&open.home, WHAT)?,
            epoch: Epoch(open.epoch),
            incarnation: open.incarnation,
            hides_until: LogTime::from_unix_ms(open.hides_until_unix_ms),
        },
        From::RotateClusterKey(rotate) => LogOperation::RotateClusterKey {
            key_id: rotate.key_id,
            secret: rotate.secret.as_ref().try_into().map_err(|_| CodecError::Field { what: WHAT, field: "secret" })?,
            signature: rotate.signature.map(signature_from),
        },
        From::Control(command) => LogOperation::Config(Box::new(command_from(command)?)),
        From::Home(operation) => LogOperation::Global(Box::new(GlobalOperation {
            command: codec::multi_region::command_from(required(operation.command, WHAT, "command")?)?,
            envelopes: operation.envelopes,
        })),
        From::Epoch(command) => epoch_from(command)?,
        From::TruncateOutbox(pb::TruncateOutbox { home, epoch, up_to }) => {
            LogOperation::TruncateOutbox { home: home_from(&home, WHAT)?, epoch: Epoch(epoch), up_to }
        }
        From::Import(import) => LogOperation::Import(Box::new(import_from(import)?)),
        From::Traffic(report) => LogOperation::Traffic(Arc::new(report_from(report)?)),
        From::Registration(command) => LogOperation::Registration(Box::new(registration::command_from(command)?)),
        From::ForgetKeyring(pb::Blank {}) => LogOperation::ForgetKeyring,
        From::Rewrite(rewrites) => LogOperation::Rewrite(rewrites_from(rewrites)?),
        From::Span(pb::Blank {}) => LogOperation::PrepareExpansion,
        From::Inherit(inherit) => LogOperation::CopyConfig(
            inherit.rows.into_iter().map(|pb::InheritedRow { key, value }| (key, value)).collect(),
        ),
    })
}

fn home_to(operation: &GlobalOperation) -> pb::HomeOperation {
    let command = Some(codec::multi_region::command_to(&operation.command));
    pb::HomeOperation { command, envelopes: operation.envelopes.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_has_the_bytes_of_its_message() {
        let id = pb::LogId { term: 3, node_id: 2, index: 70_000 };
        for envelope_bytes in [0, 100, 200_000] {
            let command = multi_region::GlobalCommand::Prune { count: 1 };
            let global = GlobalOperation { command, envelopes: vec![vec![7; envelope_bytes].into()] };
            let operations = vec![LogOperation::Tick, LogOperation::Global(Box::new(global))];
            let batch = Batch { clock_unix_ms: 1, is_dated: true, operations };
            let message = pb::Entry { log_id: Some(id), payload: Some(pb::entry::Payload::Batch(encode(&batch))) };
            assert!(encode_entry(&id, &batch) == codec::encode_message(&message), "{envelope_bytes} bytes");
        }
    }
}
