//! Frozen bytes of a key's story and of its corrections, from version 17 of a cluster.

use bytes::Bytes;
use holdfast::base::ids::{Digest, Epoch, RegionName};
use holdfast::base::time::LogTime;
use holdfast::rules::multi_region::attempt::GrantName;
use holdfast::rules::multi_region::command::StreamChange;
use holdfast::rules::reservation::command::KeyVerdict;
use holdfast::rules::reservation::correct::{Correction, Retraction};
use holdfast::rules::reservation::record::{Homing, Record};
use holdfast::rules::reservation::story::{Ending, RequestDetails, Story};
use holdfast::rules::reservation::{CommandKind, KeyCommand};
use holdfast::storage::codec::batch::{self, KeyOperation, LogOperation};
use holdfast::storage::codec::{multi_region as codec, record};

use crate::golden_bytes::frozen;
use crate::multi_region::samples::{changes, records};
use crate::samples::{self, full_batch, full_record, token};

fn story(ending: Ending) -> Box<Story> {
    let request = RequestDetails::new("POST /shops/7/orders", "c-1");
    Box::new(Story {
        began_at: LogTime::from_unix_ms(1_700),
        cause: "exception OSError".into(),
        request,
        ending,
        worker: None,
        dated_at: None,
        note: None,
    })
}

fn eu() -> RegionName {
    RegionName::parse("eu").expect("a valid name")
}

#[test]
fn a_record_keeps_the_bytes_of_its_story_and_retractions() {
    let retracted = vec![Retraction { token: token(3), envelope: Digest([9; 32]) }];
    let told = Record { story: Some(story(Ending::Verdict(Digest([8; 32])))), retracted, ..full_record() };
    frozen("record-v1-story", &told, &record::encode(&told), record::decode);
}

#[test]
fn commands_keep_the_bytes_of_requests_causes_and_corrections() {
    let mut told = full_batch();
    for operation in &mut told.operations {
        let LogOperation::Key(on_key) = operation else { continue };
        #[expect(clippy::wildcard_enum_match_arm, reason = "no other command has a part of a story")]
        match &mut on_key.command.kind {
            CommandKind::Reserve(reserve) => reserve.request = Some(story(Ending::Open).request),
            CommandKind::Complete(complete) => complete.failure = Some("status 500".into()),
            CommandKind::Extend { cause, .. } => *cause = Some("timeout".into()),
            _ => {}
        }
    }
    let correction = Correction::of(&full_record(), KeyVerdict::NotExecuted, "ada", "wrong").expect("it has a grant");
    told.operations.push(LogOperation::Key(Box::new(KeyOperation {
        key: samples::key(),
        home: eu().home(),
        homing: Homing::Implied,
        registration: None,
        command: KeyCommand { epoch: Epoch(3), kind: CommandKind::Correct(Box::new(correction)) },
        envelope: Bytes::new(),
    })));
    frozen("batch-v1-story", &told, &batch::encode(&told), |from| batch::decode(Bytes::copy_from_slice(from)));
}

#[test]
fn mutations_and_merged_records_keep_the_bytes_of_stories_and_retractions() {
    let retraction = (GrantName::new(token(3), &eu()), Digest([9; 32]));
    let [_, mut merged] = records();
    merged.story = Some(story(Ending::Failure(Digest([8; 32]))));
    merged.retracted.insert(retraction.clone());
    let decode = |from: &[u8]| codec::decode_record(Bytes::copy_from_slice(from));
    frozen("merged-record-v1-story", &merged, &codec::encode_record(&merged), decode);

    let Some(StreamChange::Key(mut change)) = changes().into_iter().next() else { panic!("the first is of a key") };
    (change.story, change.retracted) = (Some(story(Ending::Open)), vec![retraction]);
    let change = StreamChange::Key(change);
    let decode = |from: &[u8]| codec::decode_mutation(Bytes::copy_from_slice(from)).map(|mutation| mutation.change);
    frozen("mutation-v1-story", &change, &codec::encode_mutation(&change), decode);
}
