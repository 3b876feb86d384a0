//! Encodes and decodes the operations of a log entry.

mod direct;
mod regional;

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;

use crate::base::ids::{EndpointName, Epoch, FencingToken, HomeId, IdError, IdempotencyKey, RecordKey, TenantId};
use crate::base::time::LogTime;
use crate::rules::cluster_config;
use crate::rules::multi_region;
use crate::rules::multi_region::vote_table::RegistrationCommand;
use crate::rules::reservation::command::{ClaimScope, CommandKind, Complete, Doubt, KeyCommand, KeyVerdict, Reserve};
use crate::rules::reservation::import::Import;
use crate::rules::reservation::record::Homing;
use crate::rules::traffic::Report;
use crate::storage::codec::batch::regional::{epoch_from, epoch_to, import_from, import_to};
use crate::storage::codec::cluster_config::{command_from, command_to, signature_from, signature_to};
use crate::storage::codec::payload::{KeyRewrite, rewrites_from, rewrites_to};
use crate::storage::codec::record::{
    checkpoint_from, checkpoint_to, digest_from, digest_to, fingerprint_from, fingerprint_to, home_from, nonce_from,
    nonce_to, terms_from, terms_to, token_from, token_to,
};
use crate::storage::codec::registration::{self, homing_from, homing_to};
use crate::storage::codec::traffic::{report_from, report_to};
use crate::storage::codec::{self, CodecError, pb, required, wire};

const WHAT: &str = "a log entry";

/// Operations in one log entry, decided in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The leader's wall clock, in milliseconds since the Unix epoch.
    pub clock_unix_ms: u64,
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
    pub fn needs_own_entry(&self) -> bool {
        match self {
            Self::Sweep { .. } | Self::Global(_) | Self::CopyConfig(_) | Self::Traffic(_) | Self::Rewrite(_) => true,
            Self::Registration(command) => matches!(**command, RegistrationCommand::Discard { .. }),
            Self::AcceptClock { delays_expiry, .. } => *delays_expiry,
            Self::Key(_)
            | Self::Tick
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
    pub fn weight(&self) -> usize {
        match self {
            Self::Key(operation) => operation.envelope.len() + checkpoint_bytes(&operation.command.kind) + 256,
            Self::Sweep { .. }
            | Self::Tick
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
}

fn checkpoint_bytes(kind: &CommandKind) -> usize {
    match kind {
        CommandKind::Checkpoint { checkpoint, .. } => checkpoint.data.len(),
        CommandKind::Reserve(_)
        | CommandKind::Complete(_)
        | CommandKind::Release { .. }
        | CommandKind::Extend { .. }
        | CommandKind::Claim { .. }
        | CommandKind::Resolve { .. }
        | CommandKind::Lapse { .. }
        | CommandKind::Void { .. }
        | CommandKind::Presume(_) => 0,
    }
}

/// Encodes a batch. It has no format byte, since the surrounding entry has one.
#[must_use]
pub fn encode(batch: &Batch) -> Bytes {
    // The weight of other operations is known only by encoding them.
    let on_keys = batch.operations.iter().filter(|operation| matches!(operation, LogOperation::Key(_)));
    let mut bytes = Vec::with_capacity(on_keys.map(LogOperation::weight).sum());
    wire::number(&mut bytes, 1, batch.clock_unix_ms);
    for operation in &batch.operations {
        wire::nested(&mut bytes, 2, |to| direct::write_operation(to, operation));
    }
    bytes.into()
}

/// Decodes a batch.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode(bytes: Bytes) -> Result<Batch, CodecError> {
    let message = pb::Batch::decode(bytes).map_err(|source| CodecError::Message { what: WHAT, source })?;
    let mut names = NameCache::default();
    let operations = message.operations.into_iter().map(|operation| operation_with(operation, &mut names));
    Ok(Batch { clock_unix_ms: message.clock_unix_ms, operations: operations.collect::<Result<_, _>>()? })
}

/// The last parsed names. Most operations of a batch have the same ones, and share them.
#[derive(Default)]
struct NameCache {
    tenant: Option<(Bytes, TenantId)>,
    home: Option<(Bytes, HomeId)>,
    endpoint: Option<(Bytes, EndpointName)>,
}

/// Parses a name, unless it equals the last one.
fn parse_name<T: Clone>(
    last: &mut Option<(Bytes, T)>,
    text: Bytes,
    field: &'static str,
    parse: fn(&str) -> Result<T, IdError>,
) -> Result<T, CodecError> {
    if let Some((_, same)) = last.as_ref().filter(|(known, _)| *known == text) {
        return Ok(same.clone());
    }
    let name = std::str::from_utf8(&text).ok().and_then(|text| parse(text).ok());
    let name = required(name, WHAT, field)?;
    *last = Some((text, name.clone()));
    Ok(name)
}

/// Encodes one operation.
#[must_use]
pub fn operation_to(operation: &LogOperation) -> pb::Operation {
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
pub fn operation_from(operation: pb::Operation) -> Result<LogOperation, CodecError> {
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

fn text_to(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn key_to(operation: &KeyOperation) -> pb::KeyCommand {
    pb::KeyCommand {
        tenant: text_to(operation.key.tenant.as_str()),
        key: text_to(operation.key.key.as_str()),
        home: text_to(operation.home.as_str()),
        epoch: operation.command.epoch.0,
        kind: Some(kind_to(&operation.command.kind, &operation.envelope)),
        homing: homing_to(operation.homing).into(),
        registration: operation.registration.unwrap_or_default(),
    }
}

fn kind_to(kind: &CommandKind, envelope: &Bytes) -> pb::key_command::Kind {
    use pb::key_command::Kind as To;
    match kind {
        CommandKind::Reserve(reserve) => To::Reserve(reserve_to(reserve)),
        CommandKind::Complete(complete) => To::Complete(complete_to(complete, envelope)),
        CommandKind::Release { token } => To::Release(token_to(*token)),
        CommandKind::Extend { token, lease_ms } => {
            To::Extend(pb::Extend { token: Some(token_to(*token)), lease_ms: *lease_ms })
        }
        CommandKind::Checkpoint { token, checkpoint } => To::Checkpoint(pb::CheckpointAt {
            token: Some(token_to(*token)),
            checkpoint: Some(checkpoint_to(checkpoint)),
        }),
        CommandKind::Claim { scope, nonce, lease_ms, worker } => To::Claim(pb::Claim {
            nonce: nonce_to(nonce.as_ref()),
            lease_ms: *lease_ms,
            worker: worker.to_string(),
            scope: match scope {
                ClaimScope::OutcomeUnknown => 0,
                ClaimScope::Lapsed => 1,
                ClaimScope::Unfinished => 2,
            },
        }),
        CommandKind::Resolve { token, verdict, actor, reason } => To::Resolve(pb::Resolve {
            token: Some(token_to(*token)),
            actor: actor.to_string(),
            reason: reason.to_string(),
            envelope_digest: match verdict {
                KeyVerdict::Executed(digest) => digest_to(digest),
                KeyVerdict::NotExecuted => Bytes::new(),
            },
            envelope: envelope.clone(),
        }),
        CommandKind::Lapse { token, lease_revision } => {
            To::Lapse(pb::Lapse { token: Some(token_to(*token)), lease_revision: *lease_revision })
        }
        CommandKind::Void { token } => To::Void(token_to(*token)),
        CommandKind::Presume(presume) => To::Presume(registration::presume_to(presume)),
    }
}

fn reserve_to(reserve: &Reserve) -> pb::Reserve {
    pb::Reserve {
        fingerprint: Some(fingerprint_to(&reserve.fingerprint)),
        endpoint: text_to(reserve.endpoint.as_str()),
        terms: Some(terms_to(&reserve.terms)),
        nonce: nonce_to(reserve.nonce.as_ref()),
        doubt: direct::doubt_to(reserve.doubt).into(),
        known: reserve.expected_token.map(token_to),
    }
}

fn reserve_from(reserve: pb::Reserve, names: &mut NameCache) -> Result<Reserve, CodecError> {
    Ok(Reserve {
        fingerprint: fingerprint_from(reserve.fingerprint, WHAT)?,
        endpoint: parse_name(&mut names.endpoint, reserve.endpoint, "endpoint", EndpointName::parse)?,
        terms: terms_from(reserve.terms, WHAT)?,
        nonce: nonce_from(&reserve.nonce, WHAT)?,
        doubt: match pb::Doubt::try_from(reserve.doubt) {
            Ok(pb::Doubt::Settled) => Doubt::Settled,
            Ok(pb::Doubt::Lost) => Doubt::Lost,
            Ok(pb::Doubt::UnsettledFailClosed) => Doubt::UnsettledFailClosed,
            Ok(pb::Doubt::UnsettledFailOpen) => Doubt::UnsettledFailOpen,
            Ok(pb::Doubt::Unspecified) | Err(_) => return Err(CodecError::Field { what: WHAT, field: "doubt" }),
        },
        expected_token: reserve.known.map(|token| FencingToken { epoch: Epoch(token.epoch), sequence: token.sequence }),
    })
}

fn complete_to(complete: &Complete, envelope: &Bytes) -> pb::Complete {
    pb::Complete {
        token: Some(token_to(complete.token)),
        fingerprint: Some(fingerprint_to(&complete.fingerprint)),
        endpoint: text_to(complete.endpoint.as_str()),
        nonce: nonce_to(complete.nonce.as_ref()),
        terms: Some(terms_to(&complete.terms)),
        envelope_digest: digest_to(&complete.envelope),
        envelope: envelope.clone(),
        retention_ms: complete.retention_ms,
        answered_elsewhere: complete.answered_elsewhere,
    }
}

fn complete_from(complete: pb::Complete, names: &mut NameCache) -> Result<Complete, CodecError> {
    Ok(Complete {
        token: token_from(complete.token, WHAT)?,
        fingerprint: fingerprint_from(complete.fingerprint, WHAT)?,
        endpoint: parse_name(&mut names.endpoint, complete.endpoint, "endpoint", EndpointName::parse)?,
        nonce: nonce_from(&complete.nonce, WHAT)?,
        terms: terms_from(complete.terms, WHAT)?,
        envelope: digest_from(&complete.envelope_digest, WHAT)?,
        retention_ms: complete.retention_ms,
        answered_elsewhere: complete.answered_elsewhere,
    })
}

fn key_from(message: pb::KeyCommand, names: &mut NameCache) -> Result<KeyOperation, CodecError> {
    let tenant = parse_name(&mut names.tenant, message.tenant, "tenant", TenantId::parse)?;
    let key = std::str::from_utf8(&message.key).ok().and_then(|key| IdempotencyKey::parse(key).ok());
    let home = parse_name(&mut names.home, message.home, "home", HomeId::parse)?;
    let (kind, envelope) = kind_from(required(message.kind, WHAT, "command")?, names)?;
    Ok(KeyOperation {
        key: RecordKey { tenant, key: required(key, WHAT, "key")? },
        home,
        homing: homing_from(message.homing)?,
        registration: Some(message.registration).filter(|number| *number > 0),
        command: KeyCommand { epoch: Epoch(message.epoch), kind },
        envelope,
    })
}

fn kind_from(kind: pb::key_command::Kind, names: &mut NameCache) -> Result<(CommandKind, Bytes), CodecError> {
    use pb::key_command::Kind as From;
    let plain = |kind| (kind, Bytes::new());
    Ok(match kind {
        From::Reserve(reserve) => plain(CommandKind::Reserve(Box::new(reserve_from(reserve, names)?))),
        From::Complete(mut complete) => {
            let envelope = std::mem::take(&mut complete.envelope);
            (CommandKind::Complete(Box::new(complete_from(complete, names)?)), envelope)
        }
        From::Release(token) => plain(CommandKind::Release { token: token_from(Some(token), WHAT)? }),
        From::Extend(extend) => {
            plain(CommandKind::Extend { token: token_from(extend.token, WHAT)?, lease_ms: extend.lease_ms })
        }
        From::Checkpoint(at) => plain(CommandKind::Checkpoint {
            token: token_from(at.token, WHAT)?,
            checkpoint: checkpoint_from(required(at.checkpoint, WHAT, "checkpoint")?),
        }),
        From::Claim(claim) => plain(CommandKind::Claim {
            scope: match claim.scope {
                0 => ClaimScope::OutcomeUnknown,
                1 => ClaimScope::Lapsed,
                2 => ClaimScope::Unfinished,
                _ => return Err(CodecError::Field { what: WHAT, field: "scope" }),
            },
            nonce: nonce_from(&claim.nonce, WHAT)?,
            lease_ms: claim.lease_ms,
            worker: claim.worker.into(),
        }),
        From::Resolve(resolve) => {
            let verdict = match resolve.envelope_digest.is_empty() {
                true => KeyVerdict::NotExecuted,
                false => KeyVerdict::Executed(digest_from(&resolve.envelope_digest, WHAT)?),
            };
            let kind = CommandKind::Resolve {
                token: token_from(resolve.token, WHAT)?,
                verdict,
                actor: resolve.actor.into(),
                reason: resolve.reason.into(),
            };
            (kind, resolve.envelope)
        }
        From::Lapse(lapse) => {
            plain(CommandKind::Lapse { token: token_from(lapse.token, WHAT)?, lease_revision: lapse.lease_revision })
        }
        From::Presume(presume) => plain(CommandKind::Presume(Box::new(registration::presume_from(presume)?))),
        From::Void(token) => plain(CommandKind::Void { token: token_from(Some(token), WHAT)? }),
    })
}
