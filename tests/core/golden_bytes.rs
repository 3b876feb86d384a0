//! Frozen bytes of every stored format, in `tests/golden`. Every later version has to read them.
//!
//! `REWRITE=1` writes a missing file, and never changes an existing one. A format that changes gets a new format byte,
//! and a new file beside the old one, which still has to decode.

use std::fmt::{Debug, Write as _};
use std::fs;
use std::path::PathBuf;

use bytes::Bytes;
use holdfast::base::ids::{Digest, GroupId, TenantId};
use holdfast::base::time::LogTime;
use holdfast::rules::cluster_config::command::{LimitChanges, TenantLimits};
use holdfast::rules::cluster_config::regions::Failover;
use holdfast::rules::cluster_config::usage::Usage;
use holdfast::rules::cluster_config::version::ClusterVersion;
use holdfast::storage::backup::{self, ArchiveWriter, Manifest};
use holdfast::storage::codec::token::{ClusterKey, TokenError, mint, verify};
use holdfast::storage::codec::{batch, cluster_config, credentials, decode_message, encode_message, keys, pb, record};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::samples;

fn path(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
}

/// The text of a golden file. `REWRITE=1` writes it first if it is missing.
pub(crate) fn frozen_text(name: &str, now: &str) -> String {
    let path = path(name);
    if !path.exists() && std::env::var_os("REWRITE").is_some() {
        fs::write(&path, now).expect("a golden file can be written");
    }
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}; REWRITE=1 writes it", path.display()))
}

/// Hexadecimal text with 32 bytes a line.
pub(crate) fn hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len() * 2 + bytes.len() / 32 + 1);
    for line in bytes.chunks(32) {
        line.iter().for_each(|byte| {
            let _ = write!(text, "{byte:02x}");
        });
        text.push('\n');
    }
    text
}

pub(crate) fn unhex(text: &str) -> Vec<u8> {
    let digits: Vec<u32> =
        text.chars().filter(|c| !c.is_whitespace()).map(|c| c.to_digit(16).expect("a hexadecimal digit")).collect();
    let byte = |pair: &[u32]| pair.iter().fold(0, |byte, digit| byte << 4 | digit);
    digits.chunks(2).map(|pair| u8::try_from(byte(pair)).expect("two digits are one byte")).collect()
}

/// Checks that a value has the frozen bytes, that these decode to the value, that no prefix of them does, and that no
/// flipped bit causes a panic.
pub(crate) fn frozen<T: PartialEq + Debug, E: Debug>(
    name: &str,
    value: &T,
    bytes: &[u8],
    decode: impl Fn(&[u8]) -> Result<T, E>,
) {
    let file = format!("{name}.hex");
    let frozen = unhex(&frozen_text(&file, &hex(bytes)));
    assert_eq!(hex(bytes), hex(&frozen), "{file}: the format changed; a changed format needs a new version");
    assert_eq!(decode(&frozen).as_ref().ok(), Some(value), "{file} does not decode to what was written");
    for length in 0..frozen.len() {
        let cut = frozen.get(..length).unwrap_or_default();
        assert!(decode(cut).ok().as_ref() != Some(value), "{file}: its first {length} bytes decode to the whole value");
    }
    for (at, bit) in (0..frozen.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
        let _ = decode(&flipped(&frozen, at, bit));
    }
}

pub(crate) fn flipped(bytes: &[u8], at: usize, bit: u32) -> Vec<u8> {
    let mut flipped = bytes.to_vec();
    if let Some(byte) = flipped.get_mut(at) {
        *byte ^= 1 << bit;
    }
    flipped
}

/// Checks that any other format byte is refused, and so is an empty value.
pub(crate) fn versioned<T: Debug, E: Debug>(name: &str, bytes: &[u8], decode: impl Fn(&[u8]) -> Result<T, E>) {
    assert!(decode(&[]).is_err(), "{name}: an empty value is accepted");
    for bit in 0..8 {
        let other = flipped(bytes, 0, bit);
        assert!(decode(&other).is_err(), "{name}: the format byte {:?} is accepted", other.first());
    }
}

#[test]
fn records() {
    for (name, value) in [
        ("record-v1", samples::full_record()),
        ("record-v1-minimal", samples::minimal_record()),
        ("record-v1-counted", samples::counted_record()),
        ("record-v1-elsewhere", samples::answered_elsewhere()),
        ("record-v1-later", samples::later_record()),
    ] {
        let bytes = record::encode(&value);
        frozen(name, &value, &bytes, record::decode);
        versioned(name, &bytes, record::decode);
    }
}

#[test]
fn batches() {
    let decode = |bytes: &[u8]| batch::decode(Bytes::copy_from_slice(bytes));
    let full = samples::full_batch();
    frozen("batch-v1", &full, &batch::encode(&full), decode);
    for operation in &full.operations {
        let one = batch::Batch { clock_unix_ms: 0, is_dated: false, operations: vec![operation.clone()] };
        assert_eq!(decode(&batch::encode(&one)).ok(), Some(one));
    }
    let late = samples::late_complete();
    frozen("batch-v1-late", &late, &batch::encode(&late), decode);
    let restored = samples::restored();
    frozen("batch-v1-restored", &restored, &batch::encode(&restored), decode);
    let claims = samples::claims_batch();
    frozen("batch-v1-claims", &claims, &batch::encode(&claims), decode);
    let elapsed =
        batch::Batch { clock_unix_ms: 7, is_dated: false, operations: vec![batch::LogOperation::FollowElapsedTime] };
    frozen("batch-v1-elapsed", &elapsed, &batch::encode(&elapsed), decode);
    // An empty batch at time 0 has no fields, so it needs no file.
    let minimal = batch::Batch { clock_unix_ms: 0, is_dated: false, operations: Vec::new() };
    assert_eq!(decode(&batch::encode(&minimal)).ok(), Some(minimal));
}

#[test]
fn operations_in_a_row_share_the_names_that_are_the_same() {
    let of = |tenant: &str| {
        let mut operation = samples::late_complete().operations.remove(0);
        if let batch::LogOperation::Key(complete) = &mut operation {
            complete.key.tenant = TenantId::parse(tenant).expect("the tenant is valid");
        }
        operation
    };
    let batch = batch::Batch {
        clock_unix_ms: 1,
        is_dated: false,
        operations: ["acme", "acme", "other", "acme"].map(of).to_vec(),
    };
    let read = batch::decode(batch::encode(&batch)).expect("the batch decodes");
    assert_eq!(read, batch);
    let tenant = |at: usize| {
        let batch::LogOperation::Key(complete) = &read.operations[at] else { panic!("the operation has no key") };
        complete.key.tenant.as_str().as_ptr()
    };
    assert_eq!(tenant(0), tenant(1));
    assert_ne!(tenant(1), tenant(2));
}

#[test]
fn whole_regions() {
    let bytes = |bytes: &[u8]| Bytes::copy_from_slice(bytes);
    let region = samples::region();
    let encoded = cluster_config::encode_region(&region.0, &region.1);
    frozen("region-v1", &region, &encoded, |from| cluster_config::decode_region(bytes(from)));
    versioned("region-v1", &encoded, |from| cluster_config::decode_region(bytes(from)));
    let batch = samples::regions_batch();
    frozen("batch-v1-regions", &batch, &batch::encode(&batch), |from| batch::decode(bytes(from)));
    let batch = samples::given_up_batch();
    frozen("batch-v1-given-up", &batch, &batch::encode(&batch), |from| batch::decode(bytes(from)));
    let encoded = cluster_config::encode_failover(Failover::Manual);
    frozen("failover-v1", &Failover::Manual, &encoded, |from| cluster_config::decode_failover(bytes(from)));
    versioned("failover-v1", &encoded, |from| cluster_config::decode_failover(bytes(from)));
    let batch = samples::failover_batch();
    frozen("batch-v1-failover", &batch, &batch::encode(&batch), |from| batch::decode(bytes(from)));
    let bounds = samples::bounds();
    let encoded = cluster_config::encode_replication_limits(bounds);
    frozen("bounds-v1", &bounds, &encoded, |from| cluster_config::decode_replication_limits(bytes(from)));
    versioned("bounds-v1", &encoded, |from| cluster_config::decode_replication_limits(bytes(from)));
    let batch = samples::bounds_batch();
    frozen("batch-v1-bounds", &batch, &batch::encode(&batch), |from| batch::decode(bytes(from)));
    let encoded = cluster_config::encode_version(ClusterVersion(11));
    frozen("version-v1", &ClusterVersion(11), &encoded, |from| cluster_config::decode_version(bytes(from)));
    versioned("version-v1", &encoded, |from| cluster_config::decode_version(bytes(from)));
    let batch = samples::version_batch();
    frozen("batch-v1-version", &batch, &batch::encode(&batch), |from| batch::decode(bytes(from)));
    let batch = samples::spanning_batch();
    frozen("batch-v1-spanning", &batch, &batch::encode(&batch), |from| batch::decode(bytes(from)));
}

#[test]
fn credentials() {
    let decode = |bytes: &[u8]| credentials::decode(Bytes::copy_from_slice(bytes));
    let names = ["credential-v1-token", "credential-v1-certificate", "credential-v1-subject", "credential-v1-group"];
    for (name, value) in names.into_iter().zip([samples::credentials(), samples::jwt_credentials()].concat()) {
        frozen(name, &value, &credentials::encode(&value), decode);
        versioned(name, &credentials::encode(&value), decode);
        assert_eq!(keys::credential(&value.name), b"\x7fshop");
    }
    let batch = samples::credentials_batch();
    frozen("batch-v1-credentials", &batch, &batch::encode(&batch), |from| batch::decode(Bytes::copy_from_slice(from)));
}

#[test]
fn cluster_configuration() {
    let bytes = |bytes: &[u8]| Bytes::copy_from_slice(bytes);
    let batch = samples::control_batch(samples::limit_changes());
    frozen("batch-v1-control-3", &batch, &batch::encode(&batch), |from| batch::decode(bytes(from)));
    // Two older formats of a change to a tenant: the first has the whole tenant, the second all of its limits.
    let all = samples::control_batch(LimitChanges::replacing_all(TenantLimits::default()));
    for before in ["batch-v1-control.hex", "batch-v1-control-2.hex"] {
        let written = unhex(&fs::read_to_string(path(before)).expect("the golden file can be read"));
        assert_eq!(batch::decode(bytes(&written)).ok().as_ref(), Some(&all), "{before}");
    }
    let revision = samples::revision();
    let encoded = cluster_config::encode_revision(revision.0, &revision.1, &revision.2);
    frozen("revision-v1", &revision, &encoded, |from| cluster_config::decode_revision(bytes(from)));
    versioned("revision-v1", &encoded, |from| cluster_config::decode_revision(bytes(from)));
    let tenant = samples::kept_tenant();
    let encoded = cluster_config::encode_tenant(&tenant.0, &tenant.1);
    frozen("tenant-v1", &tenant, &encoded, |from| cluster_config::decode_tenant(bytes(from)));
    versioned("tenant-v1", &encoded, |from| cluster_config::decode_tenant(bytes(from)));
    let selection = (2, r#"{"headers":[":path"]}"#.to_owned());
    let encoded = cluster_config::encode_selection(selection.0, &selection.1);
    frozen("selection-v1", &selection, &encoded, |from| cluster_config::decode_selection(bytes(from)));
    versioned("selection-v1", &encoded, |from| cluster_config::decode_selection(bytes(from)));
    let entry = samples::audit();
    let encoded = cluster_config::encode_audit(&entry);
    frozen("audit-v1", &entry, &encoded, |from| cluster_config::decode_audit(bytes(from)));
    versioned("audit-v1", &encoded, |from| cluster_config::decode_audit(bytes(from)));
    let usage = Usage { keys: 12, bytes: 34_567 };
    let encoded = cluster_config::encode_usage(usage);
    frozen("usage-v1", &usage, &encoded, |from| cluster_config::decode_usage(bytes(from)));
    versioned("usage-v1", &encoded, |from| cluster_config::decode_usage(bytes(from)));
}

#[test]
fn envelopes() {
    for (name, value) in [("envelope-v1", samples::full_envelope()), ("envelope-v1-minimal", pb::Envelope::default())] {
        let (bytes, digest) = record::encode_envelope(&value);
        let decode = |bytes: &[u8]| record::decode_envelope(Bytes::copy_from_slice(bytes), &digest);
        frozen(name, &value, &bytes, decode);
        versioned(name, &bytes, decode);
        // An envelope may stand for a payment, so any damage has to be an error, never another response.
        for (at, bit) in (0..bytes.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
            assert!(decode(&flipped(&bytes, at, bit)).is_err(), "{name}: bit {bit} of byte {at} is accepted");
        }
        for length in 0..bytes.len() {
            assert!(decode(bytes.get(..length).unwrap_or_default()).is_err(), "{name}: cut at {length} is accepted");
        }
        assert!(record::decode_envelope(bytes, &Digest([0; 32])).is_err(), "{name}: a wrong digest is accepted");
    }
}

#[test]
fn tokens() {
    let key = ClusterKey { id: 2, secret: [0x5e; 32], created_at: LogTime::default() };
    for (name, claims) in [("token-v1", samples::full_claims()), ("token-v1-minimal", samples::minimal_claims())] {
        let text = mint(&key, &claims);
        let frozen = frozen_text(&format!("{name}.txt"), &format!("{text}\n"));
        assert_eq!(text, frozen.trim_end(), "{name}: a granted token must stay valid");
        assert_eq!(verify(std::slice::from_ref(&key), frozen.trim_end()), Ok(claims));
        for length in 0..text.len() {
            let cut = text.get(..length).unwrap_or_default();
            assert!(verify(std::slice::from_ref(&key), cut).is_err(), "{name}: cut at {length} is accepted");
        }
        let other = ClusterKey { id: 2, secret: [0x5f; 32], created_at: LogTime::default() };
        assert_eq!(verify(&[other], &text), Err(TokenError::Mac));
    }
}

#[test]
fn rows() {
    let (key, partition) = (samples::key(), GroupId(513));
    let (from, until) = keys::expiries(LogTime::from_unix_ms(1), LogTime::from_unix_ms(samples::AT));
    let (marks_from, marks_until) = keys::all_in_progress();
    let digest = Digest([0xe1; 32]);
    let table: [(&str, Vec<u8>); 21] = [
        ("family", keys::family(partition, 0).into_bytes()),
        ("log-family", keys::LOG_FAMILY.as_bytes().to_vec()),
        ("identity", keys::IDENTITY.to_vec()),
        ("state", keys::STATE.to_vec()),
        ("vote", keys::vote(partition).to_vec()),
        ("purged", keys::purged(partition).to_vec()),
        ("entry", keys::entry(partition, 0x0102_0304_0506_0708).to_vec()),
        ("entries-end", keys::entries_end(partition).to_vec()),
        ("record", keys::record(&key)),
        ("envelope", keys::envelope(&key, &digest)),
        ("expiry", keys::expiry(LogTime::from_unix_ms(samples::AT), &key)),
        ("expiries-from", from),
        ("expiries-until", until),
        ("held", keys::in_progress(&key)),
        ("all-held", [marks_from, marks_until].concat()),
        ("horizon", keys::horizon(&samples::tenant(), &samples::endpoint())),
        ("later-family", keys::family(partition, 7).into_bytes()),
        ("generation", keys::generation(partition)),
        ("region", keys::region(&samples::region().0)),
        ("failover", keys::FAILOVER.to_vec()),
        ("bounds", keys::BOUNDS.to_vec()),
    ];
    let mut text = String::new();
    for (name, bytes) in &table {
        let _ = writeln!(text, "{name} {}", hex(bytes).replace('\n', ""));
    }
    assert_eq!(text, frozen_text("keys-v1.hex", &text), "keys-v1.hex: stored keys must not change");
    let entry = keys::entry(partition, u64::MAX);
    assert_eq!(keys::entry_index(&entry), Some(u64::MAX));
    assert!(entry.as_slice() < keys::entries_end(partition).as_slice());
}

/// Checks a message that is stored without conversion.
fn message<M: prost::Message + Default + PartialEq + Debug>(name: &str, value: &M) {
    let decode = |bytes: &[u8]| decode_message::<M>("a message", Bytes::copy_from_slice(bytes));
    let bytes = encode_message(value);
    frozen(name, value, &bytes, decode);
    versioned(name, &bytes, decode);
}

#[test]
fn messages() {
    message("vote-v1", &samples::vote());
    message("log-id-v1", &pb::LogId { term: 2, node_id: 1, index: 6 });
    let [blank, batch, membership] = samples::entries();
    message("entry-v1-blank", &blank);
    message("entry-v1-batch", &batch);
    message("entry-v1-membership", &membership);
    message("group-state-v1", &samples::group_state());
    let term_starts = vec![pb::TermStart { term: 3, index: 5, clock_unix_ms: 900 }];
    message("group-state-v1-terms", &pb::GroupState { term_starts, ..samples::group_state() });
    message("group-state-v1-elapsed", &pb::GroupState { clock_lead_ms: 7_200_000, ..samples::group_state() });
    message("group-state-v1-joined", &samples::joined_state());
    message("identity-v1", &samples::identity());
    let snapshot = Some(pb::LogId { term: 2, node_id: 1, index: 6 });
    message("generation-v1", &pb::Generation { number: 7, snapshot });
}

/// Every file of the directory has a test, here, in [`golden_traffic`](crate::golden_traffic) or in [`home`](crate::home).
#[test]
fn every_file_is_read() {
    let known = [
        "audit-v1.hex",
        "backup-v1.hex",
        "batch-v1-bounds.hex",
        "batch-v1-check.hex",
        "batch-v1-claims.hex",
        "batch-v1-clock-jump.hex",
        "batch-v1-control-2.hex",
        "batch-v1-control-3.hex",
        "batch-v1-control.hex",
        "batch-v1-credentials.hex",
        "batch-v1-dated.hex",
        "batch-v1-delivery.hex",
        "batch-v1-elapsed.hex",
        "batch-v1-failover.hex",
        "batch-v1-given-up.hex",
        "batch-v1-home-2.hex",
        "batch-v1-home.hex",
        "batch-v1-late.hex",
        "batch-v1-losses.hex",
        "batch-v1-presumed.hex",
        "batch-v1-protection.hex",
        "batch-v1-regions.hex",
        "batch-v1-registration.hex",
        "batch-v1-restored.hex",
        "batch-v1-spanning.hex",
        "batch-v1-story.hex",
        "batch-v1-survivor.hex",
        "batch-v1-tenant-move.hex",
        "batch-v1-traffic.hex",
        "batch-v1-version.hex",
        "batch-v1.hex",
        "bounds-v1.hex",
        "cleanup-v1.hex",
        "credential-v1-certificate.hex",
        "credential-v1-group.hex",
        "credential-v1-subject.hex",
        "credential-v1-token.hex",
        "entry-v1-batch.hex",
        "entry-v1-blank.hex",
        "entry-v1-membership.hex",
        "envelope-v1-minimal.hex",
        "envelope-v1.hex",
        "envelope-v6.hex",
        "failover-v1.hex",
        "generation-v1.hex",
        "global-keys-v1.hex",
        "global-rows-v1.hex",
        "group-state-v1-elapsed.hex",
        "group-state-v1-joined.hex",
        "group-state-v1-terms.hex",
        "group-state-v1.hex",
        "home-v1-voting.hex",
        "identity-v1.hex",
        "keyring-v1.hex",
        "keys-v1.hex",
        "log-id-v1.hex",
        "log-manifest-v1.hex",
        "log-segment-v1.hex",
        "losses-v1.hex",
        "merged-record-v1-dated.hex",
        "merged-record-v1-delivery.hex",
        "merged-record-v1-story.hex",
        "merged-v1-registered.hex",
        "mutation-v1-delivery.hex",
        "mutation-v1-ended.hex",
        "mutation-v1-forgotten.hex",
        "mutation-v1-placed.hex",
        "mutation-v1-registered.hex",
        "mutation-v1-seal.hex",
        "mutation-v1-story.hex",
        "mutation-v1.hex",
        "outbox-v1.hex",
        "record-v1-counted.hex",
        "record-v1-dated.hex",
        "record-v1-delivery.hex",
        "record-v1-elsewhere.hex",
        "record-v1-later.hex",
        "record-v1-minimal.hex",
        "record-v1-note-cleared.hex",
        "record-v1-note-ended.hex",
        "record-v1-note-undecided.hex",
        "record-v1-owner-parts.hex",
        "record-v1-owner.hex",
        "record-v1-presumed.hex",
        "record-v1-registered.hex",
        "record-v1-saga-stage.hex",
        "record-v1-story.hex",
        "record-v1.hex",
        "region-v1.hex",
        "registration-keys-v1.hex",
        "revision-v1.hex",
        "runs-v1.hex",
        "selection-v1.hex",
        "signing-key-and-shipped-envelope.hex",
        "state-v1-clock-jump.hex",
        "switches-v1.hex",
        "tenant-v1-move.hex",
        "tenant-v1.hex",
        "token-v1-minimal.txt",
        "token-v1.txt",
        "traffic-counts-v1.hex",
        "traffic-keys-v1.hex",
        "traffic-reporter-v1.hex",
        "traffic-state-v1.hex",
        "usage-v1.hex",
        "version-v1.hex",
        "vote-v1.hex",
        "votes-v1.hex",
    ];
    let found = fs::read_dir(path("")).expect("tests/golden can be read");
    for entry in found {
        let name = entry.expect("an entry can be read").file_name().to_string_lossy().into_owned();
        assert!(known.contains(&name.as_str()), "no test reads tests/golden/{name}");
    }
}

#[test]
fn backups() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    fs::create_dir(dir.path().join("db")).expect("a directory can be created");
    fs::write(dir.path().join("db/CURRENT"), "MANIFEST-000005\n").expect("a file can be written");
    fs::write(dir.path().join("identity"), [1, 2, 3]).expect("a file can be written");
    let manifest = Manifest {
        format: backup::FORMAT,
        program: "0.1.0".to_owned(),
        cluster_id: "c-1".to_owned(),
        region: "eu".to_owned(),
        node_id: 3,
        created_unix_ms: 1_766_361_600_000,
        positions: vec![7, 8],
        files: Vec::new(),
        protection: None,
    };
    let mut writer = ArchiveWriter::new(dir.path(), manifest).expect("the directory can be read");
    let archive = writer.next_chunk().expect("the files can be read").expect("the archive has a beginning");
    let written = backup::check(archive.as_slice()).expect("the archive is complete");
    frozen("backup-v1", &written, &archive, |bytes| backup::check(bytes));
}

/// A batch or a record with some of its bytes changed, which is more realistic than random bytes.
fn damaged(bytes: Vec<u8>) -> impl Strategy<Value = Vec<u8>> {
    let length = bytes.len();
    prop::collection::vec((0..length, any::<u8>()), 1..8).prop_map(move |changes| {
        let mut damaged = bytes.clone();
        for (at, byte) in changes {
            if let Some(there) = damaged.get_mut(at) {
                *there = byte;
            }
        }
        damaged
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 4_000,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn noise_is_no_panic(bytes in prop::collection::vec(any::<u8>(), 0..300), text in "[0-9A-Za-z._-]{0,200}") {
        let shared = Bytes::from(bytes.clone());
        let _ = batch::decode(shared.clone());
        let _ = record::decode(&bytes);
        prop_assert!(record::decode_envelope(shared.clone(), &Digest([1; 32])).is_err());
        let _ = decode_message::<pb::GroupState>("a state", shared.clone());
        let _ = decode_message::<pb::Entry>("an entry", shared);
        let _ = (keys::parse_in_progress(&bytes), keys::parse_expiry(&bytes), keys::entry_index(&bytes));
        let key = ClusterKey { id: 0, secret: [1; 32], created_at: LogTime::default() };
        prop_assert!(verify(std::slice::from_ref(&key), &text).is_err());
        let numbered = format!("1.1.{text}");
        prop_assert!(verify(&[key], &numbered).is_err());
    }

    #[test]
    fn damage_is_no_panic(
        record_bytes in damaged(record::encode(&samples::full_record())),
        batch_bytes in damaged(batch::encode(&samples::full_batch()).to_vec()),
    ) {
        if let Ok(value) = record::decode(&record_bytes) {
            prop_assert_eq!(record::decode(&record::encode(&value)).ok(), Some(value));
        }
        if let Ok(value) = batch::decode(Bytes::from(batch_bytes)) {
            prop_assert_eq!(batch::decode(batch::encode(&value)).ok(), Some(value));
        }
    }
}
