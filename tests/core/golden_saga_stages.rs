//! Frozen bytes of what versions 15, 17 and 18 of a cluster add: the stage of a saga in its checkpoint, and a key's owner.

use holdfast::base::ids::{CallerDigest, Epoch, FencingToken, Owner};
use holdfast::rules::caller::{Caller, Field, Sender};
use holdfast::rules::reservation::record::{Checkpoint, Record};
use holdfast::rules::reservation::saga_stage::SagaStage;
use holdfast::storage::codec::record;

use crate::golden_bytes::frozen;
use crate::samples::{full_record, point};

#[test]
fn the_stage_of_a_saga_keeps_its_bytes() {
    let stage = SagaStage { token: FencingToken { epoch: Epoch(2), sequence: 50 }, number: 3, is_kept: false };
    let checkpoint = Some(Checkpoint { saga_stage: Some(Box::new(stage)), ..point() });
    let staged = Record { checkpoint, ..full_record() };
    frozen("record-v1-saga-stage", &staged, &record::encode(&staged), record::decode);
}

#[test]
fn an_owner_and_an_unfinished_saga_keep_their_bytes() {
    let stage = SagaStage { token: FencingToken { epoch: Epoch(2), sequence: 50 }, number: 3, is_kept: true };
    let checkpoint = Some(Checkpoint { saga_stage: Some(Box::new(stage)), ..point() });
    let mut owned = Record { checkpoint, ..full_record() };
    for attempt in &mut owned.attempts {
        attempt.fingerprint.owner = Some(CallerDigest([7; 16]).into());
    }
    frozen("record-v1-owner", &owned, &record::encode(&owned), record::decode);
}

#[test]
fn an_owner_with_a_part_for_each_credential_keeps_its_bytes() {
    let field = |name: &str, byte| Field { name: name.to_owned(), digest: [byte; 8] };
    let fields =
        vec![field("authorization", 1), field("cookie:cart", 2), field("stripe-account", 3), field("x-b3-spanid", 4)];
    let sender = Sender { host: b"shop.example".to_vec(), fields, named: Some([5; 8]), ..Sender::default() };
    let owner: Owner = Caller::Sender(Box::new(sender)).owner();
    let mut owned = full_record();
    for attempt in &mut owned.attempts {
        attempt.fingerprint.owner = Some(owner.clone());
    }
    frozen("record-v1-owner-parts", &owned, &record::encode(&owned), record::decode);
}
