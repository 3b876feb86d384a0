//! Frozen bytes of kept deliveries and of workers, from version 18 of a cluster.

use std::num::NonZeroU32;

use bytes::Bytes;
use holdfast::base::ids::Digest;
use holdfast::base::time::LogTime;
use holdfast::rules::multi_region::command::StreamChange;
use holdfast::rules::reservation::CommandKind;
use holdfast::rules::reservation::delivery::{Keep, KeptDelivery};
use holdfast::rules::reservation::pause::Worker;
use holdfast::rules::reservation::record::{EventKind, Record};
use holdfast::rules::reservation::story::Story;
use holdfast::storage::codec::batch::{self, LogOperation};
use holdfast::storage::codec::{multi_region as codec, pb, record};

use crate::golden_bytes::frozen;
use crate::multi_region::samples::{changes, records};
use crate::samples::{full_batch, full_record, token};

const WORKER: Option<Worker> = Some(Worker(NonZeroU32::MAX));

fn delivery() -> Box<KeptDelivery> {
    let headers = vec![pb::Header { name: "host".to_owned(), value: "shop.example".into() }];
    let plain = pb::Delivery { method: "POST".to_owned(), path: "/hooks?a=1".to_owned(), headers, body: "{}".into() };
    Box::new(KeptDelivery {
        data: prost::Message::encode_to_vec(&plain).into(),
        is_protected: true,
        stored_at: LogTime::from_unix_ms(1_800),
        since: LogTime::from_unix_ms(1_700),
        body: Digest([7; 32]),
        is_acknowledged: true,
    })
}

#[test]
fn a_record_keeps_the_bytes_of_its_delivery_and_worker() {
    let story = Some(Box::new(Story { worker: WORKER, ..Story::default() }));
    let mut kept = Record { delivery: Some(delivery()), story, ..full_record() };
    kept.add_event(LogTime::from_unix_ms(1_800), EventKind::Kept, token(3), "acknowledged");
    frozen("record-v1-delivery", &kept, &record::encode(&kept), record::decode);
}

#[test]
fn commands_keep_the_bytes_of_deliveries_and_workers() {
    let mut all = full_batch();
    let mut keeps = Vec::new();
    for operation in &mut all.operations {
        if let LogOperation::Import(on_key) = operation {
            (on_key.import.delivery, on_key.import.drops_delivery) = (Some(delivery()), true);
        } else if let LogOperation::Key(on_key) = operation
            && let CommandKind::Reserve(reserve) = &mut on_key.command.kind
        {
            reserve.worker = WORKER;
            let keep = Keep { fingerprint: reserve.fingerprint.clone(), delivery: *delivery(), is_signed: true };
            let mut keeping = on_key.clone();
            keeping.command.kind = CommandKind::Keep(Box::new(keep));
            keeps.push(LogOperation::Key(keeping));
        }
    }
    all.operations.extend(keeps);
    frozen("batch-v1-delivery", &all, &batch::encode(&all), |from| batch::decode(Bytes::copy_from_slice(from)));
}

#[test]
fn mutations_and_merged_records_keep_the_bytes_of_deliveries() {
    let [_, mut merged] = records();
    merged.delivery = Some(delivery());
    let decode = |from: &[u8]| codec::decode_record(Bytes::copy_from_slice(from));
    frozen("merged-record-v1-delivery", &merged, &codec::encode_record(&merged), decode);

    let Some(StreamChange::Key(mut change)) = changes().into_iter().next() else { panic!("the first is of a key") };
    change.delivery = Some(delivery());
    let change = StreamChange::Key(change);
    let decode = |from: &[u8]| codec::decode_mutation(Bytes::copy_from_slice(from)).map(|mutation| mutation.change);
    frozen("mutation-v1-delivery", &change, &codec::encode_mutation(&change), decode);
}
