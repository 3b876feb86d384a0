//! Frozen bytes of real times, from version 18 of a cluster.

use bytes::Bytes;
use holdfast::base::time::LogTime;
use holdfast::rules::multi_region::attempt::ReplicatedPhase;
use holdfast::rules::reservation::record::{Record, StoredAnswer};
use holdfast::rules::reservation::story::Story;
use holdfast::storage::codec::batch::{self, Batch, LogOperation};
use holdfast::storage::codec::{multi_region as codec, record};

use crate::golden_bytes::frozen;
use crate::multi_region::samples::records;
use crate::samples::full_record;

const LAG_MS: u64 = 7_200_000;

fn story() -> Box<Story> {
    Box::new(Story { dated_at: Some(LogTime::from_unix_ms(LAG_MS)), ..Story::default() })
}

#[test]
fn batches_and_records_keep_the_bytes_of_their_dates() {
    let dated = Batch { clock_unix_ms: LAG_MS, is_dated: true, operations: vec![LogOperation::Tick] };
    frozen("batch-v1-dated", &dated, &batch::encode(&dated), |from| batch::decode(Bytes::copy_from_slice(from)));

    let answer = full_record().answer.map(|answer| StoredAnswer { lag_ms: LAG_MS, ..answer });
    let own = Record { answer: Some(answer.expect("the sample has one")), story: Some(story()), ..full_record() };
    frozen("record-v1-dated", &own, &record::encode(&own), record::decode);

    let mut merged = records().into_iter().find(|record| record.answer().is_some()).expect("a sample has an answer");
    merged.story = Some(story());
    for attempt in &mut merged.attempts {
        if let ReplicatedPhase::Completed(completions) = &mut attempt.phase {
            completions.iter_mut().for_each(|completion| completion.lag_ms = LAG_MS);
        }
    }
    let decode = |from: &[u8]| codec::decode_record(Bytes::copy_from_slice(from));
    frozen("merged-record-v1-dated", &merged, &codec::encode_record(&merged), decode);
}
