//! Frozen bytes of what version 12 of a cluster adds for encryption and erasure. They also fix how keys are derived, and
//! what a ciphertext is bound to.

use std::sync::Arc;

use bytes::Bytes;
use holdfast::base::ids::{IdempotencyKey, RecordKey};
use holdfast::base::time::LogTime;
use holdfast::rules::cluster_config::protection::{KeySelection, Progress, ProtectionChange};
use holdfast::rules::cluster_config::{ClusterConfig, ConfigChange, ConfigCommand, Signature, decide};
use holdfast::storage::codec::batch::{self, Batch, LogOperation};
use holdfast::storage::codec::payload::{self, KeyRewrite};
use holdfast::storage::codec::token::ClusterKey;
use holdfast::storage::codec::{pb, protection};
use holdfast::storage::encryption::{KeyMaker, RootKeys, StoredPayload, Vault};

use crate::golden_bytes::{frozen, frozen_text, hex};
use crate::samples;

#[test]
fn keys_cleanups_and_ciphertexts() {
    let (at, copy) = (LogTime::from_unix_ms(1_800_000_000_000), Bytes::copy_from_slice);
    let roots: RootKeys = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=".parse().unwrap();
    let (mut config, mut operations) = (ClusterConfig::default(), Vec::new());
    for step in 0..5 {
        let change = match step {
            0 | 3 => ProtectionChange::Keys(
                KeyMaker { config: &config, roots: &roots, seed: [step; 32] }.rotation(2).unwrap().unwrap(),
            ),
            1 | 2 => {
                ProtectionChange::Advance(Progress { rewritten_round: config.protection.round(), scrubbed_round: 1 })
            }
            _ => ProtectionChange::Erase { keys: KeySelection::of_scope(samples::tenant(), ""), at },
        };
        let command = ConfigCommand { signature: Signature::default(), kind: ConfigChange::Protection(change) };
        config = decide(&config, &command, at).state.unwrap();
        operations.push(LogOperation::Config(Box::new(command)));
    }
    let keyring = config.protection.keyring.as_deref().unwrap();
    frozen("keyring-v1", keyring, &protection::encode_keyring(keyring), |from| protection::decode_keyring(copy(from)));
    let last = config.protection.cleanups.clone().pop_last().unwrap();
    frozen("cleanup-v1", &last, &protection::encode_cleanup(last.0, &last.1), |from| {
        protection::decode_cleanup(copy(from))
    });

    let vault = Vault::default().following(Arc::clone(&config.protection), &roots);
    let key = RecordKey { tenant: samples::tenant(), key: IdempotencyKey::parse("order-1").unwrap() };
    let (envelope, later) = (pb::Envelope { status: 201, headers: Vec::new(), body: "paid".into() }, at.plus_ms(1));
    let (stored, digest) = vault.store_envelope(&key, &envelope).unwrap();
    frozen("envelope-v6", &envelope, &stored, |from| vault.read_envelope(&key, (digest, copy(from)), later));
    let signing = vault.signing_keys(&[ClusterKey { id: 2, secret: [7; 32], created_at: at }]);
    let derived = hex(&[&signing[0].secret[..], &payload::to_shipped(&key, &digest, stored.clone())].concat());
    assert_eq!(derived, frozen_text("signing-key-and-shipped-envelope.hex", &derived));

    let erased = vault.replacement(&key, &StoredPayload::envelope(digest, stored), at).unwrap().unwrap();
    let encrypted = vault.replacement(&key, &StoredPayload::checkpoint(&samples::point()), later).unwrap().unwrap();
    operations.push(LogOperation::Rewrite(vec![KeyRewrite { key, replacements: vec![erased, encrypted] }]));
    operations.push(LogOperation::ForgetKeyring);
    let batch = Batch { clock_unix_ms: 0, is_dated: false, operations };
    frozen("batch-v1-protection", &batch, &batch::encode(&batch), |from| batch::decode(copy(from)));
}
