//! Checks that everything that a global group stores is read as it was written: frozen bytes of every row and command,
//! unknown values, and damage.

use std::fmt::{Debug, Write as _};

use bytes::Bytes;
use holdfast::base::ids::{Digest, Epoch};
use holdfast::base::time::LogTime;
use holdfast::rules::multi_region::attempt::ReplicatedPhase;
use holdfast::rules::multi_region::command::{GlobalCommand, Mutation, Ship, StreamChange};
use holdfast::rules::multi_region::conflicts::TaskId;
use holdfast::rules::multi_region::state::StreamId;
use holdfast::rules::multi_region::{DecisionLimits, MergedRecord};
use holdfast::storage::codec::batch;
use holdfast::storage::codec::multi_region::{
    decode_entry, decode_group, decode_home, decode_home_consistency, decode_mutation, decode_outbox, decode_record,
    decode_stream, decode_task, encode_entry, encode_group, encode_home, encode_home_consistency, encode_mutation,
    encode_outbox, encode_record, encode_stream, encode_task,
};
use holdfast::storage::codec::{CodecError, encode_message, keys, pb};
use proptest::prelude::any;
use proptest::sample::{Index, select};
use sha2::{Digest as _, Sha256};

use crate::golden_bytes::{flipped, frozen, frozen_text, hex, unhex, versioned};
use crate::multi_region::history::{History, steps};
use crate::multi_region::merging::hold;
use crate::multi_region::round_trip::{as_logged, checked_core};
use crate::multi_region::samples;
use crate::multi_region::world::region;
use crate::samples::{AT, endpoint, key, tenant};

/// A row with its bytes, and a function that decodes other bytes in its place. It returns whether they are the same
/// row.
struct Row {
    name: String,
    bytes: Vec<u8>,
    read: Box<Read>,
}

type Read = dyn Fn(&[u8]) -> Result<bool, CodecError>;

fn row<T: PartialEq + Debug + 'static>(
    name: &str,
    value: T,
    encode: fn(&T) -> Vec<u8>,
    decode: fn(Bytes) -> Result<T, CodecError>,
) -> Row {
    let bytes = encode(&value);
    let read = move |bytes: &[u8]| {
        let other = decode(Bytes::copy_from_slice(bytes))?;
        assert_eq!(decode(encode(&other).into()).as_ref(), Ok(&other), "what was read is written and read again");
        Ok(other == value)
    };
    Row { name: name.to_owned(), bytes, read: Box::new(read) }
}

/// Every row of a global group, from the samples.
fn rows() -> Vec<Row> {
    let mut rows = vec![
        row("group", samples::group(), encode_group, decode_group),
        row("stream", samples::stream(), encode_stream, decode_stream),
    ];
    rows.extend(samples::homes().map(|home| row("home", home, encode_home, decode_home)));
    rows.push(row("contracts", samples::contracts(), encode_home_consistency, decode_home_consistency));
    rows.extend(samples::records().map(|record| row("record", record, encode_record, decode_record)));
    rows.extend(samples::tasks().map(|task| row("task", task, encode_task, decode_task)));
    rows.extend(samples::entries().into_iter().map(|entry| row("entry", entry, encode_entry, decode_entry)));
    rows
}

#[test]
fn rows_have_frozen_bytes() {
    let rows = rows();
    let mut text = String::new();
    for Row { name, bytes, .. } in &rows {
        let _ = writeln!(text, "{name} {}", hex(bytes).replace('\n', ""));
    }
    let written = frozen_text("global-rows-v1.hex", &text);
    assert_eq!(text, written, "global-rows-v1.hex: the format changed; a changed format needs a new version");
    for (Row { name, bytes, read }, line) in rows.iter().zip(written.lines()) {
        let frozen = unhex(line.strip_prefix(&format!("{name} ")).expect("a line is a name and bytes"));
        assert_eq!(read(&frozen), Ok(true), "{name} is not read as what was written");
        versioned(name, bytes, read);
        for length in 0..frozen.len() {
            assert_ne!(read(&frozen[..length]), Ok(true), "{name}: its first {length} bytes decode to the whole row");
        }
        for (at, bit) in (0..frozen.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
            let _ = read(&flipped(&frozen, at, bit));
        }
    }
}

#[test]
fn commands_have_frozen_bytes() {
    let batch = samples::batch();
    let decode = |bytes: &[u8]| batch::decode(Bytes::copy_from_slice(bytes));
    frozen("batch-v1-home-2", &batch, &batch::encode(&batch), decode);
    // `Import` had a field that was never used.
    assert_eq!(decode(&unhex(&frozen_text("batch-v1-home.hex", ""))).as_ref().ok(), Some(&batch));
}

#[test]
fn mutations_have_frozen_bytes_and_the_digest_of_these() {
    let decode = |bytes: &[u8]| decode_mutation(Bytes::copy_from_slice(bytes));
    let names = ["mutation-v1", "mutation-v1-placed", "mutation-v1-seal", "mutation-v1-forgotten"];
    for (name, change) in names.iter().zip(samples::changes().into_iter().chain([samples::forgotten()])) {
        let encoded = encode_mutation(&change);
        let digest = Digest(Sha256::digest(&encoded).into());
        let mutation = Mutation { encoded: encoded.clone(), digest, bytes: encoded.len(), change };
        frozen(name, &mutation, &encoded, decode);
        versioned(name, &encoded, decode);
    }
}

/// A field that this version does not know is passed on with the rest. Otherwise the chain hash would no longer match.
#[test]
fn a_newer_mutation_keeps_its_bytes() {
    let mut newer = encode_mutation(&StreamChange::Seal).to_vec();
    newer.extend([0x9a, 0x3f, 0x01, 0x07]);
    let mutation = decode_mutation(newer.clone().into()).expect("an unknown field is ignored");
    assert_eq!(mutation.digest, Digest(Sha256::digest(&newer).into()));
    let stream = StreamId { home: region("eu").home(), epoch: Epoch(1), region: region("eu"), incarnation: 0 };
    let ship = Ship { first: 1, chain: stream.empty().chain, stream, mutations: vec![mutation] };
    as_logged(&GlobalCommand::Ship(ship));
}

#[test]
fn a_row_of_an_outbox_has_the_chain_hash_and_the_mutation() {
    let (chain, mutation) = (Digest([0xc4; 32]), encode_mutation(&StreamChange::Seal));
    let bytes = encode_outbox(&chain, &mutation);
    frozen("outbox-v1", &(chain, mutation), &bytes, |bytes| decode_outbox(Bytes::copy_from_slice(bytes)));
    for length in 0..=32 {
        assert!(decode_outbox(Bytes::copy_from_slice(&bytes[..length])).is_err(), "{length} bytes decode to a row");
    }
}

#[test]
fn keys_have_frozen_bytes() {
    use keys::global;
    let (eu, us, id) = (region("eu-1"), region("us-2"), TaskId([0x7a; 16]));
    let stream = StreamId { home: eu.home(), epoch: Epoch(4), region: us, incarnation: 2 };
    let range = |(from, until): (Vec<u8>, Vec<u8>)| [from, until].concat();
    let table = [
        ("group", global::GROUP.to_vec()),
        ("record", global::record(&key())),
        ("home", global::home(&eu.home())),
        ("stream", global::stream(&stream)),
        ("streams-of", range(global::streams_of(&eu.home()))),
        ("contracts", global::home_consistency(&eu.home())),
        ("task", global::task(id)),
        ("open-task", global::open_task(LogTime::from_unix_ms(AT), id)),
        ("entry", global::entry(0x0102_0304_0506_0708)),
        ("outbox", keys::outbox(&eu.home(), Epoch(4), 0x0102_0304_0506_0708)),
        ("horizon", keys::horizon(&tenant(), &endpoint())),
    ];
    let lines = table.iter().map(|(name, bytes)| format!("{name} {}\n", hex(bytes).replace('\n', "")));
    let text: String = lines.collect();
    assert_eq!(text, frozen_text("global-keys-v1.hex", &text), "global-keys-v1.hex: stored keys must not change");
}

#[test]
fn whatever_a_life_comes_to_is_read_as_it_was_written() {
    let tight = DecisionLimits { attempts: 2, envelopes: 1, ..DecisionLimits::STANDARD };
    hold(4_000, (steps(60), select(vec![tight, DecisionLimits::STANDARD])), |(steps, limits)| {
        let mut life = History::new(checked_core, limits);
        steps.iter().for_each(|step| drop(life.take(step)));
        Ok(())
    });
}

#[test]
fn damage_is_an_error_or_another_value_and_never_a_panic() {
    let rows = rows();
    let batch = batch::encode(&samples::batch());
    let changes = proptest::collection::vec((any::<Index>(), any::<u8>()), 1..8);
    let damaged = |bytes: &[u8], changes: &[(Index, u8)]| {
        let mut damaged = bytes.to_vec();
        changes.iter().for_each(|(at, byte)| damaged[at.index(bytes.len())] = *byte);
        damaged
    };
    hold(8_000, (any::<Index>(), changes), |(which, changes)| {
        let Row { bytes, read, .. } = which.get(&rows);
        let _ = read(&damaged(bytes, &changes));
        if let Ok(value) = batch::decode(damaged(&batch, &changes).into()) {
            assert_eq!(batch::decode(batch::encode(&value)).as_ref(), Ok(&value));
        }
        Ok(())
    });
}

/// The field for which a row is refused.
fn refused<T: Debug>(read: Result<T, CodecError>) -> &'static str {
    match read {
        Err(CodecError::Field { field, .. }) => field,
        other => panic!("{other:?} refuses no field"),
    }
}

#[test]
fn what_no_decision_makes_is_refused() {
    let broken = |how: fn(&mut MergedRecord)| {
        let [mut record, _] = samples::records();
        how(&mut record);
        refused(decode_record(encode_record(&record)))
    };
    assert_eq!(broken(|record| record.attempts.reverse()), "attempts: their names do not ascend");
    let bare = broken(|record| record.attempts[0].phase = ReplicatedPhase::Completed(Vec::new()));
    assert_eq!(bare, "completions: a completed grant has none");
    let nameless = broken(|record| record.attempts[0].fingerprint.digest = [].into());
    assert_eq!(nameless, "fingerprint: its digest is empty");
    let empty = MergedRecord::new(region("eu").home());
    assert_eq!(refused(decode_record(encode_record(&empty))), "attempts: there are none, and no checkpoint");
    let [mut home, _] = samples::homes();
    home.epoch = Epoch(8);
    assert_eq!(refused(decode_home(encode_home(&home))), "ended: its epochs do not ascend to the current one");
}

/// Enum values of a newer version are refused.
#[test]
fn unknown_values_are_refused() {
    for unknown in [0, 4, -1] {
        let mut contracts: pb::HomeContracts = opened(encode_home_consistency(&samples::contracts()));
        contracts.agreed.iter_mut().flat_map(|agreed| &mut agreed.endpoints).for_each(|one| one.consistency = unknown);
        assert_eq!(refused(decode_home_consistency(encode_message(&contracts))), "consistency");
        let mut task: pb::CompensationTask = opened(encode_task(&samples::tasks()[0]));
        let closed = pb::TaskClosed { verdict: unknown, ..pb::TaskClosed::default() };
        task.state = Some(pb::compensation_task::State::Closed(closed));
        assert_eq!(refused(decode_task(encode_message(&task))), "verdict");
        let mut entry: pb::LedgerEntry = opened(encode_entry(&samples::entries()[0]));
        entry.event = Some(pb::ledger_entry::Event::Withdrawn(unknown));
        assert_eq!(refused(decode_entry(encode_message(&entry))), "withdrawn");
    }
}

fn opened<M: prost::Message + Default>(bytes: Vec<u8>) -> M {
    holdfast::storage::codec::decode_message("a row", bytes).expect("a row is a protobuf message")
}
