//! Encodes and decodes what a cluster knows of lost keys.

use bytes::Bytes;

use crate::base::time::LogTime;
use crate::rules::cluster_config::losses::{LossChange, Losses};
use crate::rules::cluster_config::positions::PositionOrigin;
use crate::storage::codec::registration::tenant_from;
use crate::storage::codec::{CodecError, credentials, decode_message, encode_message, pb, required};

/// Encodes the losses.
#[must_use]
pub fn encode(losses: &Losses) -> Vec<u8> {
    encode_message(&pb::Losses {
        origin: losses.origin.0,
        closed: losses.is_closed,
        trusted: losses.trusted.iter().map(ToString::to_string).collect(),
        stopped: losses.stopped.iter().map(ToString::to_string).collect(),
        accepted_witness: losses.accepted_witness,
        hides_until_unix_ms: losses.hides_until.unix_ms(),
    })
}

/// Decodes the losses.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode(bytes: Bytes) -> Result<Losses, CodecError> {
    let losses: pb::Losses = decode_message("the losses", bytes)?;
    Ok(Losses {
        origin: PositionOrigin(losses.origin),
        is_closed: losses.closed,
        trusted: losses.trusted.iter().map(|name| credentials::name_from(name)).collect::<Result<_, _>>()?,
        stopped: losses.stopped.iter().map(|name| tenant_from(name)).collect::<Result<_, _>>()?,
        accepted_witness: losses.accepted_witness,
        hides_until: LogTime::from_unix_ms(losses.hides_until_unix_ms),
    })
}

pub(super) fn change_to(change: &LossChange) -> pb::LossCommand {
    use pb::loss_command::Kind;
    let (origin, kind) = match change {
        LossChange::Close { at } => (0, Kind::CloseUnixMs(at.unix_ms())),
        LossChange::Stop { tenant, origin } => (origin.0, Kind::StopTenant(tenant.to_string())),
        LossChange::Accept { origin, witness, hides_until } => {
            (origin.0, Kind::Accept(pb::AcceptLoss { witness: *witness, hides_until_unix_ms: hides_until.unix_ms() }))
        }
    };
    pb::LossCommand { origin, kind: Some(kind) }
}

pub(super) fn change_from(command: pb::LossCommand) -> Result<LossChange, CodecError> {
    use pb::loss_command::Kind;
    let origin = PositionOrigin(command.origin);
    Ok(match required(command.kind, "a command on losses", "kind")? {
        Kind::CloseUnixMs(unix_ms) => LossChange::Close { at: LogTime::from_unix_ms(unix_ms) },
        Kind::StopTenant(name) => LossChange::Stop { tenant: tenant_from(&name)?, origin },
        Kind::Accept(pb::AcceptLoss { witness, hides_until_unix_ms }) => {
            LossChange::Accept { origin, witness, hides_until: LogTime::from_unix_ms(hides_until_unix_ms) }
        }
    })
}
