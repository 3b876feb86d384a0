//! Encodes and decodes the operations of a regional log on homes and imports.

use crate::base::ids::{Epoch, HomeId};
use crate::rules::multi_region::regional_epoch::EpochCommand;
use crate::rules::reservation::import::Import;
use crate::storage::codec::batch::{ImportOperation, LogOperation, WHAT};
use crate::storage::codec::delivery::{delivery_from, delivery_to};
use crate::storage::codec::record::{
    attempt_from, attempt_to, checkpoint_from, checkpoint_to, endpoint_from, home_from, record_key_from, terms_from,
    terms_to,
};
use crate::storage::codec::registration::{homing_from, homing_to};
use crate::storage::codec::story::{retraction_to, retractions_from, story_from, story_to};
use crate::storage::codec::{CodecError, pb, required};

pub(super) fn epoch_to(home: &HomeId, command: EpochCommand) -> pb::EpochCommand {
    use pb::epoch_command::Kind as To;
    let kind = match command {
        EpochCommand::Seal { epoch } => To::Seal(pb::SealEpoch { epoch: epoch.0 }),
        EpochCommand::Open { epoch, incarnation } => To::Open(pb::OpenEpoch { epoch: epoch.0, incarnation }),
        EpochCommand::Restore { incarnation } => To::Restore(pb::RestoreData { incarnation }),
        EpochCommand::Confirm { incarnation } => To::Confirm(pb::ConfirmRestore { incarnation }),
        EpochCommand::Forget { epoch } => To::Forget(pb::ForgetEpoch { epoch: epoch.0 }),
    };
    pb::EpochCommand { home: home.to_string(), kind: Some(kind) }
}

pub(super) fn epoch_from(message: pb::EpochCommand) -> Result<LogOperation, CodecError> {
    use pb::epoch_command::Kind as From;
    let command = match required(message.kind, WHAT, "command")? {
        From::Seal(seal) => EpochCommand::Seal { epoch: Epoch(seal.epoch) },
        From::Open(open) => EpochCommand::Open { epoch: Epoch(open.epoch), incarnation: open.incarnation },
        From::Restore(restore) => EpochCommand::Restore { incarnation: restore.incarnation },
        From::Confirm(confirm) => EpochCommand::Confirm { incarnation: confirm.incarnation },
        From::Forget(forget) => EpochCommand::Forget { epoch: Epoch(forget.epoch) },
    };
    Ok(LogOperation::Epoch { home: home_from(&message.home, WHAT)?, command })
}

pub(super) fn import_to(operation: &ImportOperation) -> pb::Import {
    let ImportOperation { key, home, homing, epoch, import } = operation;
    pb::Import {
        tenant: key.tenant.as_str().to_owned(),
        key: key.key.as_str().to_owned(),
        home: home.to_string(),
        epoch: epoch.0,
        endpoint: import.endpoint.as_str().to_owned(),
        terms: Some(terms_to(&import.terms)),
        attempts: import.attempts.iter().map(attempt_to).collect(),
        checkpoint: import.checkpoint.as_ref().map(checkpoint_to),
        last_word: import.is_newer_checkpoint,
        answered: import.answered,
        homing: homing_to(*homing).into(),
        story: import.story.as_deref().map(story_to),
        delivery: import.delivery.as_deref().map(delivery_to),
        drops_delivery: import.drops_delivery,
        retracted: import.retracted.iter().map(retraction_to).collect(),
    }
}

pub(super) fn import_from(message: pb::Import) -> Result<ImportOperation, CodecError> {
    let attempt = |attempt| attempt_from(attempt, WHAT);
    Ok(ImportOperation {
        key: record_key_from(&message.tenant, &message.key, WHAT)?,
        home: home_from(&message.home, WHAT)?,
        homing: homing_from(message.homing)?,
        epoch: Epoch(message.epoch),
        import: Import {
            endpoint: endpoint_from(&message.endpoint, WHAT)?,
            terms: terms_from(message.terms, WHAT)?,
            attempts: message.attempts.into_iter().map(attempt).collect::<Result<_, _>>()?,
            checkpoint: message.checkpoint.map(checkpoint_from),
            is_newer_checkpoint: message.last_word,
            answered: message.answered,
            story: story_from(message.story, WHAT)?,
            delivery: delivery_from(message.delivery, WHAT)?,
            drops_delivery: message.drops_delivery,
            retracted: retractions_from(message.retracted, WHAT)?,
        },
    })
}
