//! Stored bytes. Those that are damaged or of another version are refused or decoded, and a decoded value is the same
//! after it is written again.

use std::fmt::Debug;

use bytes::Bytes;
use holdfast::base::ids::Digest;
use holdfast::storage::backup;
use holdfast::storage::codec::keys::{self, global};
use holdfast::storage::codec::{
    CodecError, batch, cluster_config, credentials, decode_message, encode_message, losses, multi_region, payload, pb,
    protection, record, registration, traffic,
};
use prost::Message;

/// Decodes the bytes as a row of every column family, as everything that is stored beside the logs, and as a backup.
///
/// # Panics
/// If a decoded value changes when it is written again.
pub fn rows(bytes: &[u8]) {
    assert!(
        holdfast::storage::store::fuzz_log_segment(bytes) <= bytes.len().div_ceil(512) as u64,
        "a record takes a sector"
    );
    let bytes = &Bytes::copy_from_slice(bytes);
    again(bytes, |from| record::decode(&from), |record| record::encode(record).into());
    again(bytes, cluster_config::decode_revision, |(number, revision, sources)| {
        cluster_config::encode_revision(*number, revision, sources).into()
    });
    again(bytes, cluster_config::decode_selection, |(number, spec)| {
        cluster_config::encode_selection(*number, spec).into()
    });
    again(bytes, credentials::decode, |credential| credentials::encode(credential).into());
    again(bytes, cluster_config::decode_tenant, |(name, tenant)| cluster_config::encode_tenant(name, tenant).into());
    again(bytes, cluster_config::decode_region, |(name, region)| cluster_config::encode_region(name, region).into());
    again(bytes, cluster_config::decode_failover, |failover| cluster_config::encode_failover(*failover).into());
    again(bytes, losses::decode, |known| losses::encode(known).into());
    again(bytes, cluster_config::decode_replication_limits, |bounds| {
        cluster_config::encode_replication_limits(*bounds).into()
    });
    again(bytes, cluster_config::decode_audit, |entry| cluster_config::encode_audit(entry).into());
    again(bytes, cluster_config::decode_usage, |usage| cluster_config::encode_usage(*usage).into());
    again(bytes, registration::decode_votes, |votes| registration::encode_votes(votes).into());
    again(bytes, protection::decode_keyring, |keyring| protection::encode_keyring(keyring).into());
    again(bytes, protection::decode_cleanup, |(id, cleanup)| protection::encode_cleanup(*id, cleanup).into());
    again(bytes, |from| payload::decode(&from), payload::encode);
    again(bytes, traffic::decode_counts, |counts| traffic::encode_counts(counts).into());
    again(bytes, traffic::decode_reporter, |reporter| traffic::encode_reporter(reporter).into());
    again(bytes, traffic::decode_state, |state| traffic::encode_state(*state).into());
    again(bytes, multi_region::decode_group, |group| multi_region::encode_group(group).into());
    again(bytes, multi_region::decode_home, |home| multi_region::encode_home(home).into());
    again(bytes, multi_region::decode_stream, |stream| multi_region::encode_stream(stream).into());
    again(bytes, multi_region::decode_home_consistency, |contracts| {
        multi_region::encode_home_consistency(contracts).into()
    });
    again(bytes, multi_region::decode_record, |record| multi_region::encode_record(record).into());
    again(bytes, multi_region::decode_task, |task| multi_region::encode_task(task).into());
    again(bytes, multi_region::decode_entry, |entry| multi_region::encode_entry(entry).into());
    again(bytes, |from| multi_region::decode_mutation(from).map(|read| read.change), multi_region::encode_mutation);
    again(bytes, multi_region::decode_outbox, |(chain, mutation)| multi_region::encode_outbox(chain, mutation).into());
    again(
        bytes,
        |from| record::decode_envelope(from.clone(), &Digest::of(&from)),
        |read| record::encode_envelope(read).0,
    );
    if let Ok(Some(row)) = holdfast::storage::codec::ended::EndedRow::decode(bytes) {
        let mut written = Vec::new();
        row.encode_to(&mut written);
        assert_eq!(written, *bytes);
    }
    drop(backup::check(bytes.as_ref()));
    message::<pb::Identity>(bytes);
    message::<pb::Runs>(bytes);
    message::<pb::Generation>(bytes);
    message::<pb::GroupState>(bytes);
    message::<pb::Vote>(bytes);
    message::<pb::LogId>(bytes);
}

/// Decodes the bytes as a log entry with its commands.
///
/// # Panics
/// If a decoded value changes when it is written again.
pub fn entries(bytes: &[u8]) {
    let bytes = &Bytes::copy_from_slice(bytes);
    message::<pb::Entry>(bytes);
    again(bytes, batch::decode, batch::encode);
    let entry = decode_message::<pb::Entry>("a log entry", bytes.clone()).ok();
    if let Some(pb::entry::Payload::Batch(commands)) = entry.and_then(|entry| entry.payload) {
        again(&commands, batch::decode, batch::encode);
    }
}

/// Parses the bytes as every kind of row key.
///
/// # Panics
/// If they are valid as two kinds, or a parsed key has other bytes.
pub fn places(bytes: &[u8]) {
    let found = [
        keys::parse_record(bytes).map(|key| keys::record(&key)),
        keys::parse_in_progress(bytes).map(|key| keys::in_progress(&key)),
        keys::parse_expiry(bytes).map(|(at, key)| keys::expiry(at, &key)),
        keys::parse_usage(bytes).map(|(tenant, endpoint)| keys::usage(&tenant, &endpoint)),
        keys::parse_horizon(bytes).map(|(tenant, endpoint)| keys::horizon(&tenant, &endpoint)),
        keys::parse_outbox(bytes).map(|(home, epoch, position)| keys::outbox(&home, epoch, position)),
        keys::traffic::parse_counts(bytes).map(|(day, endpoint)| keys::traffic::counts(day, endpoint.as_ref())),
        keys::traffic::parse_expiry(bytes).map(|(day, id)| keys::traffic::expiry(day, &id)),
        global::parse_record(bytes).map(|key| global::record(&key)),
        global::parse_home(bytes).map(|name| global::home(&name)),
        global::parse_stream(bytes).map(|id| global::stream(&id)),
        global::parse_home_consistency(bytes).map(|home| global::home_consistency(&home)),
        global::parse_open_task(bytes).map(|(at, id)| global::open_task(at, id)),
    ];
    let found: Vec<Vec<u8>> = found.into_iter().flatten().collect();
    assert!(found.len() <= 1, "a key is of one kind");
    assert!(found.iter().all(|key| key == bytes), "{bytes:?} and {found:?} name the same");
    if let Some((group, generation)) = std::str::from_utf8(bytes).ok().and_then(keys::parse_family) {
        assert_eq!(keys::family(group, generation).as_bytes(), bytes);
    }
}

/// Checks a message that is stored without conversion.
fn message<M: Debug + Message + Default + PartialEq>(bytes: &Bytes) {
    again(bytes, |from| decode_message::<M>("a message", from), |message| encode_message(message).into());
}

/// Checks that a decoded value is the same after encoding and decoding.
fn again<T: Debug + PartialEq>(
    bytes: &Bytes,
    decode: impl Fn(Bytes) -> Result<T, CodecError>,
    encode: impl Fn(&T) -> Bytes,
) {
    if let Ok(value) = decode(bytes.clone()) {
        assert_eq!(decode(encode(&value)).as_ref(), Ok(&value), "it is not read as it was written");
    }
}
