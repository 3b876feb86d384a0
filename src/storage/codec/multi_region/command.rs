//! Encodes and decodes the commands of a global group.

use bytes::Bytes;

use crate::base::ids::{Epoch, HomeId};
use crate::base::time::LogTime;
use crate::rules::multi_region::GlobalCommand;
use crate::rules::multi_region::command::{
    AcknowledgeTasks, Adopt, AdoptRestored, Mutation, RenewLease, ReportRestore, Ship, Sweep, TakeOver, TakeOverCause,
};
use crate::rules::multi_region::state::StreamId;
use crate::storage::codec::cluster_config::{signature_from, signature_to};
use crate::storage::codec::multi_region::conflicts::{task_id_from, task_id_to, verdict_from, verdict_to};
use crate::storage::codec::multi_region::decode_mutation;
use crate::storage::codec::multi_region::storage::{
    agreed_from, agreed_to, electorate_from, electorate_to, order_from,
};
use crate::storage::codec::record::{digest_from, digest_to, home_from, record_key_from, region_from};
use crate::storage::codec::registration::key_to;
use crate::storage::codec::{CodecError, pb, required};

const WHAT: &str = "a global command";

/// Encodes a command. The mutations of a `Ship` keep the bytes that their region wrote.
#[must_use]
pub(crate) fn command_to(command: &GlobalCommand) -> pb::HomeCommand {
    use pb::home_command::Kind as To;
    let epoch_name = |home: &HomeId, epoch: Epoch| pb::EpochName { home: home.to_string(), epoch: epoch.0 };
    let kind = match command {
        GlobalCommand::Adopt(adopt) => To::Adopt(pb::AdoptHome {
            home: adopt.home.to_string(),
            acting: adopt.acting.to_string(),
            epoch: adopt.epoch.0,
            order: adopt.order.iter().map(ToString::to_string).collect(),
            electorate: adopt.electorate.as_ref().map(electorate_to),
        }),
        GlobalCommand::Order { home, order } => {
            let order = order.iter().map(ToString::to_string).collect();
            To::Order(pb::OrderRegions { home: home.to_string(), order })
        }
        GlobalCommand::LetAct { home, region, may } => {
            To::LetAct(pb::LetAct { home: home.to_string(), region: region.to_string(), may: *may })
        }
        GlobalCommand::RenewLease(renew) => To::RenewLease(pb::RenewLease {
            home: renew.home.to_string(),
            region: renew.region.to_string(),
            incarnation: renew.incarnation,
            epoch: renew.epoch.0,
            lease_ms: renew.lease_ms,
        }),
        GlobalCommand::TakeOver(take) => To::TakeOver(take_over_to(take)),
        GlobalCommand::Ship(ship) => To::Ship(ship_to(ship)),
        GlobalCommand::Settle { home, epoch } => To::Settle(epoch_name(home, *epoch)),
        GlobalCommand::DeclareLost { home, epoch, signature, retention_ms } => {
            let signature = Some(signature_to(signature));
            To::DeclareLost(pb::DeclareLost {
                home: home.to_string(),
                epoch: epoch.0,
                signature,
                retention_ms: *retention_ms,
            })
        }
        GlobalCommand::Retire { home, epoch } => To::Retire(epoch_name(home, *epoch)),
        GlobalCommand::Restored(restored) => To::Restored(pb::ReportRestore {
            home: restored.home.to_string(),
            region: restored.region.to_string(),
            incarnation: restored.incarnation,
        }),
        GlobalCommand::AdoptRestored(adopt) => To::AdoptRestored(pb::AdoptRestored {
            home: adopt.home.to_string(),
            region: adopt.region.to_string(),
            epoch: adopt.epoch.0,
            incarnation: adopt.incarnation,
            at_unix_ms: adopt.at.unix_ms(),
            retention_ms: adopt.retention_ms,
        }),
        GlobalCommand::Sweep(sweep) => To::Sweep(sweep_to(sweep)),
        GlobalCommand::Prune { count } => {
            To::Prune(pb::PruneLedger { count: u64::try_from(*count).unwrap_or(u64::MAX) })
        }
        GlobalCommand::Acknowledge(request) => To::Acknowledge(pb::AcknowledgeTasks {
            tasks: request.tasks.iter().copied().map(task_id_to).collect(),
            worker: request.worker.to_string(),
            instead_of: request.instead_of.as_ref().map(ToString::to_string),
        }),
        GlobalCommand::Close { task, verdict, signature } => To::Close(pb::CloseTask {
            task: task_id_to(*task),
            verdict: verdict_to(*verdict).into(),
            signature: Some(signature_to(signature)),
        }),
    };
    pb::HomeCommand { kind: Some(kind) }
}

/// Decodes a command. The digests of a `Ship`'s mutations are computed again.
///
/// # Errors
/// If a field is absent or has a value that is never written.
pub(crate) fn command_from(message: pb::HomeCommand) -> Result<GlobalCommand, CodecError> {
    use pb::home_command::Kind as From;
    Ok(match required(message.kind, WHAT, "kind")? {
        From::Adopt(adopt) => GlobalCommand::Adopt(Adopt {
            home: home_from(&adopt.home, WHAT)?,
            acting: region_from(&adopt.acting, WHAT, "acting region")?,
            epoch: Epoch(adopt.epoch),
            order: order_from(&adopt.order, WHAT)?,
            electorate: adopt.electorate.map(electorate_from).transpose()?,
        }),
        From::Order(order) => {
            GlobalCommand::Order { home: home_from(&order.home, WHAT)?, order: order_from(&order.order, WHAT)? }
        }
        From::LetAct(let_act) => GlobalCommand::LetAct {
            home: home_from(&let_act.home, WHAT)?,
            region: region_from(&let_act.region, WHAT, "region")?,
            may: let_act.may,
        },
        From::RenewLease(renew) => GlobalCommand::RenewLease(RenewLease {
            home: home_from(&renew.home, WHAT)?,
            region: region_from(&renew.region, WHAT, "region")?,
            incarnation: renew.incarnation,
            epoch: Epoch(renew.epoch),
            lease_ms: renew.lease_ms,
        }),
        From::TakeOver(take) => GlobalCommand::TakeOver(take_over_from(take)?),
        From::Ship(ship) => GlobalCommand::Ship(ship_from(ship)?),
        From::Settle(name) => GlobalCommand::Settle { home: home_from(&name.home, WHAT)?, epoch: Epoch(name.epoch) },
        From::DeclareLost(lost) => GlobalCommand::DeclareLost {
            home: home_from(&lost.home, WHAT)?,
            epoch: Epoch(lost.epoch),
            signature: signature_from(required(lost.signature, WHAT, "signature")?),
            retention_ms: lost.retention_ms,
        },
        From::Retire(name) => GlobalCommand::Retire { home: home_from(&name.home, WHAT)?, epoch: Epoch(name.epoch) },
        From::Restored(restored) => GlobalCommand::Restored(ReportRestore {
            home: home_from(&restored.home, WHAT)?,
            region: region_from(&restored.region, WHAT, "region")?,
            incarnation: restored.incarnation,
        }),
        From::AdoptRestored(adopt) => GlobalCommand::AdoptRestored(AdoptRestored {
            home: home_from(&adopt.home, WHAT)?,
            region: region_from(&adopt.region, WHAT, "region")?,
            epoch: Epoch(adopt.epoch),
            incarnation: adopt.incarnation,
            at: LogTime::from_unix_ms(adopt.at_unix_ms),
            retention_ms: adopt.retention_ms,
        }),
        From::Sweep(sweep) => GlobalCommand::Sweep(sweep_from(sweep)?),
        From::Prune(prune) => GlobalCommand::Prune {
            count: usize::try_from(prune.count).map_err(|_| CodecError::Field { what: WHAT, field: "count" })?,
        },
        From::Acknowledge(request) => GlobalCommand::Acknowledge(AcknowledgeTasks {
            tasks: request.tasks.iter().map(|task| task_id_from(task, WHAT)).collect::<Result<_, _>>()?,
            worker: request.worker.into(),
            instead_of: request.instead_of.map(Into::into),
        }),
        From::Close(close) => GlobalCommand::Close {
            task: task_id_from(&close.task, WHAT)?,
            verdict: verdict_from(close.verdict, WHAT)?,
            signature: signature_from(required(close.signature, WHAT, "signature")?),
        },
    })
}

fn take_over_to(take: &TakeOver) -> pb::TakeOver {
    use pb::take_over::Cause as To;
    pb::TakeOver {
        home: take.home.to_string(),
        epoch: take.epoch.0,
        region: take.region.to_string(),
        incarnation: take.incarnation,
        cause: Some(match &take.cause {
            TakeOverCause::LeaseExpired { renewal } => To::RanOut(pb::LeaseRanOut { renewal: *renewal }),
            TakeOverCause::OperatorConfirmed { renewal, signature } => {
                To::Vouched(pb::VouchedFor { renewal: *renewal, signature: Some(signature_to(signature)) })
            }
            TakeOverCause::Planned { end, contracts, is_global, electorate } => {
                let (contracts, electorate) =
                    (contracts.as_ref().map(agreed_to), electorate.as_ref().map(electorate_to));
                To::Planned(pb::PlannedSwitch { end: *end, contracts, all_global: *is_global, electorate })
            }
        }),
    }
}

fn take_over_from(take: pb::TakeOver) -> Result<TakeOver, CodecError> {
    use pb::take_over::Cause as From;
    let cause = match required(take.cause, WHAT, "cause")? {
        From::RanOut(ran_out) => TakeOverCause::LeaseExpired { renewal: ran_out.renewal },
        From::Vouched(vouched) => TakeOverCause::OperatorConfirmed {
            renewal: vouched.renewal,
            signature: signature_from(required(vouched.signature, WHAT, "signature")?),
        },
        From::Planned(planned) => {
            let contracts = planned.contracts.map(|agreed| agreed_from(agreed, WHAT)).transpose()?;
            let electorate = planned.electorate.map(electorate_from).transpose()?;
            TakeOverCause::Planned { end: planned.end, contracts, is_global: planned.all_global, electorate }
        }
    };
    Ok(TakeOver {
        home: home_from(&take.home, WHAT)?,
        epoch: Epoch(take.epoch),
        region: region_from(&take.region, WHAT, "region")?,
        incarnation: take.incarnation,
        cause,
    })
}

fn ship_to(ship: &Ship) -> pb::Ship {
    let StreamId { home, epoch, region, incarnation } = &ship.stream;
    let beside = |mutation: &Mutation| mutation.bytes.saturating_sub(mutation.encoded.len());
    pb::Ship {
        stream: Some(pb::StreamName {
            home: home.to_string(),
            epoch: epoch.0,
            region: region.to_string(),
            incarnation: *incarnation,
        }),
        first: ship.first,
        chain: digest_to(&ship.chain),
        mutations: ship.mutations.iter().map(|mutation| mutation.encoded.clone()).collect(),
        envelope_bytes: ship.mutations.iter().map(|one| u32::try_from(beside(one)).unwrap_or(u32::MAX)).collect(),
    }
}

fn ship_from(ship: pb::Ship) -> Result<Ship, CodecError> {
    let stream = required(ship.stream, WHAT, "stream")?;
    if ship.envelope_bytes.len() != ship.mutations.len() {
        return Err(CodecError::Field { what: WHAT, field: "envelope_bytes: there is not one for each mutation" });
    }
    let mutation = |(encoded, beside): (Bytes, u32)| {
        let mutation = decode_mutation(encoded)?;
        let bytes = mutation.bytes.saturating_add(usize::try_from(beside).unwrap_or(usize::MAX));
        Ok(Mutation { bytes, ..mutation })
    };
    Ok(Ship {
        stream: StreamId {
            home: home_from(&stream.home, WHAT)?,
            epoch: Epoch(stream.epoch),
            region: region_from(&stream.region, WHAT, "region")?,
            incarnation: stream.incarnation,
        },
        first: ship.first,
        chain: digest_from(&ship.chain, WHAT)?,
        mutations: ship
            .mutations
            .into_iter()
            .zip(ship.envelope_bytes)
            .map(mutation)
            .collect::<Result<_, CodecError>>()?,
    })
}

fn sweep_to(sweep: &Sweep) -> pb::SweepMerged {
    pb::SweepMerged {
        home: sweep.home.to_string(),
        region: sweep.region.to_string(),
        incarnation: sweep.incarnation,
        epoch: sweep.epoch.0,
        up_to: sweep.up_to,
        keys: sweep.keys.iter().map(key_to).collect(),
    }
}

fn sweep_from(sweep: pb::SweepMerged) -> Result<Sweep, CodecError> {
    Ok(Sweep {
        home: home_from(&sweep.home, WHAT)?,
        region: region_from(&sweep.region, WHAT, "region")?,
        incarnation: sweep.incarnation,
        epoch: Epoch(sweep.epoch),
        up_to: sweep.up_to,
        keys: sweep.keys.iter().map(|name| record_key_from(&name.tenant, &name.key, WHAT)).collect::<Result<_, _>>()?,
    })
}
