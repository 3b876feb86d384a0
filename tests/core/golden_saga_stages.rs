//! Frozen bytes of what version 15 of a cluster adds: the stage of a saga in its checkpoint.

use holdfast::base::ids::{Epoch, FencingToken};
use holdfast::rules::reservation::record::{Checkpoint, Record};
use holdfast::rules::reservation::saga_stage::SagaStage;
use holdfast::storage::codec::record;

use crate::golden_bytes::frozen;
use crate::samples::{full_record, point};

#[test]
fn the_stage_of_a_saga_keeps_its_bytes() {
    let stage = SagaStage { token: FencingToken { epoch: Epoch(2), sequence: 50 }, number: 3 };
    let checkpoint = Some(Checkpoint { saga_stage: Some(Box::new(stage)), ..point() });
    let staged = Record { checkpoint, ..full_record() };
    frozen("record-v1-saga-stage", &staged, &record::encode(&staged), record::decode);
}
