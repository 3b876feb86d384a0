//! Frozen bytes of what a cluster knows of lost keys, from version 17 on.

use bytes::Bytes;
use holdfast::base::ids::{CredentialName, TenantId};
use holdfast::base::time::LogTime;
use holdfast::rules::cluster_config::losses::{LossChange, Losses};
use holdfast::rules::cluster_config::positions::PositionOrigin;
use holdfast::rules::cluster_config::{ConfigChange, ConfigCommand, Signature};
use holdfast::storage::codec::batch::{self, Batch, LogOperation};
use holdfast::storage::codec::losses;

use crate::golden_bytes::frozen;
use crate::samples::full_batch;

#[test]
fn losses_and_their_commands_keep_their_bytes() {
    let (origin, at) = (PositionOrigin(1 << 50), LogTime::from_unix_ms(1_700));
    let tenant = TenantId::parse("shop").expect("a valid name");
    let known = Losses {
        origin,
        is_closed: true,
        trusted: [CredentialName::parse("ada").expect("a valid name")].into(),
        stopped: [tenant.clone()].into(),
        accepted_witness: 2,
        hides_until: at,
    };
    frozen("losses-v1", &known, &losses::encode(&known), |bytes| losses::decode(Bytes::copy_from_slice(bytes)));

    let changes = [
        LossChange::Close { at },
        LossChange::Stop { tenant, origin },
        LossChange::Accept { origin, witness: 2, hides_until: at },
    ];
    let signature = Signature { actor: "ada".into(), reason: "incident 41".into() };
    let operation = |change| {
        LogOperation::Config(Box::new(ConfigCommand { signature: signature.clone(), kind: ConfigChange::Loss(change) }))
    };
    let entry = Batch { operations: changes.map(operation).into(), ..full_batch() };
    frozen("batch-v1-losses", &entry, &batch::encode(&entry), |from| batch::decode(Bytes::copy_from_slice(from)));
}
