//! Frozen bytes of the answers of checks and of their notes, from version 18 of a cluster.

use bytes::Bytes;
use holdfast::base::time::LogTime;
use holdfast::rules::reservation::CommandKind;
use holdfast::rules::reservation::check::{CheckAnswer, Note, NoteKind};
use holdfast::rules::reservation::record::{EventKind, Record};
use holdfast::rules::reservation::story::Story;
use holdfast::storage::codec::batch::{self, LogOperation};
use holdfast::storage::codec::record;

use crate::golden_bytes::frozen;
use crate::samples::{full_batch, full_record, token};

#[test]
fn a_record_keeps_the_bytes_of_its_note() {
    for (name, kind) in [("ended", NoteKind::Ended), ("undecided", NoteKind::Undecided), ("cleared", NoteKind::Cleared)]
    {
        let story = Story { note: Some(Note { at: token(4), kind }), ..Story::default() };
        let mut noted = Record { story: Some(Box::new(story)), ..full_record() };
        noted.add_event(LogTime::from_unix_ms(1_800), EventKind::Undecided, token(3), "http://shop/check");
        frozen(&format!("record-v1-note-{name}"), &noted, &record::encode(&noted), record::decode);
    }
}

#[test]
fn commands_keep_the_bytes_of_ends_and_answers() {
    let mut all = full_batch();
    let mut undecided = Vec::new();
    for operation in &mut all.operations {
        let LogOperation::Key(on_key) = operation else { continue };
        if let CommandKind::Extend { has_ended, .. } = &mut on_key.command.kind {
            *has_ended = true;
        } else if let CommandKind::Resolve { token, verdict, .. } = on_key.command.kind {
            let answer =
                |verdict| CommandKind::Check(Box::new(CheckAnswer { token, verdict, url: "http://a/".into() }));
            on_key.command.kind = answer(Some(verdict));
            let mut other = on_key.clone();
            (other.command.kind, other.envelope) = (answer(None), Bytes::new());
            undecided.push(LogOperation::Key(other));
        }
    }
    assert!(!undecided.is_empty(), "the sample has a verdict");
    all.operations.extend(undecided);
    frozen("batch-v1-check", &all, &batch::encode(&all), |from| batch::decode(Bytes::copy_from_slice(from)));
}
