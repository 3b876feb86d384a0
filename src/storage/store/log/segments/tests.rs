//! Real files with tiny segments, compared with a model.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;

use super::*;
use crate::storage::store::log::model::{GROUPS, Model};

const GROUP: GroupId = GROUPS[0];
const TINY: SegmentSettings =
    SegmentSettings { first_bytes: 4_096, full_bytes: 16_384, expected_bytes: 0, min_free_bytes: 0, has_thread: false };

struct Fixture {
    log: SegmentLog,
    model: Model,
    path: PathBuf,
    _directory: TempDir,
}

fn content(log: &SegmentLog) -> Model {
    Model::read(|group| {
        let entries = log.entries(group, 0..u64::MAX).unwrap();
        assert_eq!(log.last_entry(group).unwrap().as_ref(), entries.last().map(|(_, entry)| entry));
        (log.get(group, Slot::Vote).unwrap(), log.get(group, Slot::Purged).unwrap(), entries)
    })
}

fn entry(index: u64, value: Vec<u8>) -> LogBatch {
    let mut batch = LogBatch::default();
    batch.put_entry(GROUP, index, value);
    batch
}

/// Appends an entry, and purges all but the last few.
fn append_and_purge(index: u64) -> LogBatch {
    let mut batch = entry(index, vec![index as u8; 1_500]);
    batch.purge(GROUP, index.saturating_sub(5), vec![1]);
    batch
}

fn overwrite(path: &Path, offset: usize, bytes: &[u8]) {
    File::options().write(true).open(path).unwrap().write_all_at(bytes, offset as u64).unwrap();
}

impl Fixture {
    fn new(settings: SegmentSettings) -> Self {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join("log");
        Self { log: SegmentLog::create(&path, settings).unwrap(), model: Model::default(), path, _directory: directory }
    }

    /// A log with that many records of two sectors. Four of them fill the first segment.
    fn with_records(count: u64) -> Self {
        let mut fixture = Self::new(TINY);
        (0..count).for_each(|index| fixture.write(&entry(index, vec![7; 600])));
        fixture
    }

    fn write(&mut self, batch: &LogBatch) {
        self.log.write(batch).unwrap();
        self.model.apply(batch);
    }

    /// Writes a batch of which only some sectors reach the disk, and restarts. Returns whether one was lost.
    fn write_torn(&mut self, batch: &LogBatch, mut is_lost: impl FnMut(usize) -> bool) -> bool {
        let inode = |path: &Path| fs::metadata(path).unwrap().ino();
        let before: BTreeMap<_, _> = self.files().iter().map(|path| (inode(path), fs::read(path).unwrap())).collect();
        let mut writer = lock(&self.log.shared.writer);
        self.log.shared.append(&mut writer, batch).unwrap();
        let (path, sectors) = (&writer.segment.path, record::payload_bytes(batch).div_ceil(PAYLOAD_BYTES));
        let blank = vec![BLANK; writer.segment.sectors * SECTOR_BYTES];
        let old = before.get(&inode(path)).filter(|old| old.len() == blank.len()).unwrap_or(&blank);
        let lost: Vec<usize> = (0..sectors).filter(|sector| is_lost(*sector)).collect();
        for offset in lost.iter().map(|sector| (writer.position - sectors + sector) * SECTOR_BYTES) {
            overwrite(path, offset, &old[offset..][..SECTOR_BYTES]);
        }
        drop(writer);
        if lost.is_empty() {
            self.model.apply(batch);
        }
        self.restart();
        !lost.is_empty()
    }

    fn restart(&mut self) {
        self.log = SegmentLog::open(&self.path, TINY).unwrap();
        assert!(content(&self.log) == self.model, "the log differs from the model after a restart");
    }

    /// The segments in their order, then the manifest.
    fn files(&self) -> Vec<PathBuf> {
        let mut files: Vec<_> = fs::read_dir(&self.path).unwrap().map(|entry| entry.unwrap().path()).collect();
        files.sort();
        files
    }

    fn is_refused(&self) -> bool {
        matches!(SegmentLog::open(&self.path, TINY), Err(StoreError::Damaged(_)))
    }
}

#[test]
fn random_writes_and_power_cuts_match_the_model() {
    for seed in 0..8 {
        println!("seed {seed}");
        let (mut fixture, mut random, mut torn) = (Fixture::new(TINY), SmallRng::seed_from_u64(seed), 0);
        for _ in 0..400 {
            let max_bytes = if random.random_ratio(1, 60) { 40_000 } else { 1_200 };
            let batch = fixture.model.random_batch(&mut random, max_bytes);
            if random.random_ratio(1, 15) {
                torn += u32::from(fixture.write_torn(&batch, |_| random.random_ratio(1, 3)));
            } else {
                fixture.write(&batch);
                assert!(content(&fixture.log) == fixture.model);
            }
        }
        assert!(torn > 5 && lock(&fixture.log.shared.contents).records.start > 100, "too little happened");
    }
}

#[test]
fn two_torn_writes_never_combine_into_a_record() {
    for lost in 1..15 {
        let mut fixture = Fixture::with_records(1);
        assert!(fixture.write_torn(&entry(1, vec![1; 1_800]), |sector| lost >> sector & 1 == 1));
        assert!(fixture.write_torn(&entry(1, vec![2; 1_800]), |sector| lost >> sector & 1 == 0));
        fixture.write(&entry(1, vec![3]));
        fixture.restart();
    }
}

#[test]
fn values_that_look_like_records_are_not_read_as_records() {
    let mut forged = Vec::new();
    for (number, shift) in [1, 2].into_iter().flat_map(|number| (460..500).map(move |shift| (number, shift))) {
        record::encode(&entry(9, vec![9]), number, 1, &mut forged);
        let batch = entry(0, [vec![0; shift], forged.clone(), vec![BLANK; 1_024]].concat());
        let mut fixture = Fixture::new(TINY);
        assert!(fixture.write_torn(&batch, |sector| sector == 0));
        assert!(!fixture.write_torn(&batch, |_| false));
    }
}

#[test]
fn every_flipped_bit_of_a_record_or_the_manifest_is_detected() {
    let mut fixture = Fixture::with_records(3);
    let files = fixture.files();
    for (path, bytes) in [(&files[0], 6 * SECTOR_BYTES), (files.last().unwrap(), usize::MAX)] {
        for (offset, byte) in fs::read(path).unwrap().into_iter().enumerate().take(bytes) {
            for bit in 0..8 {
                overwrite(path, offset, &[byte ^ (1 << bit)]);
                assert!(fixture.is_refused(), "{}, byte {offset}, bit {bit}", path.display());
            }
            overwrite(path, offset, &[byte]);
        }
    }
    fixture.restart();
}

#[test]
fn a_changed_byte_in_an_unused_sector_is_repaired() {
    let mut fixture = Fixture::with_records(2);
    let path = &fixture.files()[0];
    let (good, mut remnant) = (fs::read(path).unwrap(), Vec::new());
    record::encode(&entry(0, vec![7; 400]), 2, 4, &mut remnant);
    // Sector 4 is where the next record would begin.
    for unused in [vec![BLANK; SECTOR_BYTES], remnant] {
        for offset in (0..20).chain((20..SECTOR_BYTES).step_by(17)).chain([SECTOR_BYTES - 1]) {
            let mut sector = unused.clone();
            sector[offset] ^= (offset % 255) as u8 + 1;
            overwrite(path, 4 * SECTOR_BYTES, &sector);
            fixture.restart();
            assert_eq!(fs::read(path).unwrap(), good, "byte {offset}");
        }
    }
}

#[test]
fn a_lost_sector_is_repaired_unless_a_record_may_begin_there() {
    let mut fixture = Fixture::with_records(2);
    let path = &fixture.files()[0];
    let good = fs::read(path).unwrap();
    overwrite(path, 5 * SECTOR_BYTES, &[0; 3 * SECTOR_BYTES]);
    fixture.restart();
    assert_eq!(fs::read(path).unwrap(), good);
    overwrite(path, 4 * SECTOR_BYTES, &[0; SECTOR_BYTES]);
    assert!(fixture.is_refused());
}

#[test]
fn a_missing_cut_or_extended_file_is_detected() {
    let mut fixture = Fixture::with_records(14);
    assert_eq!(fixture.files().len(), 5);
    for path in fixture.files() {
        let good = fs::read(&path).unwrap();
        for length in (0..good.len()).step_by(SECTOR_BYTES).chain([good.len() - 1, good.len() + SECTOR_BYTES]) {
            let mut bytes = good.clone();
            bytes.resize(length, BLANK);
            fs::write(&path, bytes).unwrap();
            assert!(fixture.is_refused(), "{} with {length} bytes", path.display());
        }
        fs::remove_file(&path).unwrap();
        assert!(fixture.is_refused(), "without {}", path.display());
        fs::write(&path, good).unwrap();
    }
    fixture.restart();
}

#[test]
fn lost_and_misplaced_sectors_are_detected() {
    let mut fixture = Fixture::with_records(8);
    let files = fixture.files();
    for is_closed in [false, true] {
        for sector in 0..16 {
            let (path, offset) = (&files[sector / 8], sector % 8 * SECTOR_BYTES);
            let good = fs::read(path).unwrap();
            let neighbour = &good[offset ^ SECTOR_BYTES..][..SECTOR_BYTES];
            // After a crash, a blank sector in the last record is a torn write.
            let blank = (is_closed || sector < 14).then_some([BLANK; SECTOR_BYTES].as_slice());
            for bytes in [neighbour, &[0; SECTOR_BYTES]].into_iter().chain(blank) {
                overwrite(path, offset, bytes);
                assert!(fixture.is_refused(), "sector {sector}");
                assert!(matches!(fixture.log.entries(GROUP, 0..8), Err(StoreError::Damaged(_))), "sector {sector}");
            }
            overwrite(path, 0, &good);
        }
        fixture.log.record_end().unwrap();
    }
    fixture.restart();
}

#[test]
fn an_outdated_manifest_is_detected() {
    let mut fixture = Fixture::with_records(4);
    let outdated = Manifest::read(&fixture.path).unwrap();
    fixture.write(&entry(4, vec![1]));
    outdated.write(&fixture.path).unwrap();
    assert!(fixture.is_refused());
}

#[test]
fn an_idle_group_does_not_keep_segments_from_being_recycled() {
    let mut fixture = Fixture::new(TINY);
    for index in 0..30 {
        let mut batch = LogBatch::default();
        batch.put_vote(GROUPS[1], vec![5]);
        batch.put_entry(GROUPS[1], index, vec![6; 1_000]);
        fixture.write(&batch);
    }
    // Kept open, so that no new file gets the inode of a deleted one.
    let mut inodes = BTreeMap::new();
    for index in 1..600 {
        fixture.write(&append_and_purge(index));
        let mut files = fixture.files();
        files.pop();
        assert!(files.len() <= 9, "{files:?}");
        inodes.extend(files.iter().map(|path| (fs::metadata(path).unwrap().ino(), File::open(path).unwrap())));
    }
    let used = lock(&fixture.log.shared.contents).active.get();
    assert!(inodes.len() as u64 * 4 < used, "{} files for {used} segments", inodes.len());
    fixture.restart();
}

#[test]
fn an_idle_group_keeps_no_purged_segments_if_the_disk_is_nearly_full() {
    let mut fixture = Fixture::new(SegmentSettings { expected_bytes: 1 << 20, min_free_bytes: u64::MAX, ..TINY });
    let mut idle = LogBatch::default();
    idle.put_entry(GROUPS[1], 0, vec![6; 1_000]);
    fixture.write(&idle);
    (1..200).for_each(|index| fixture.write(&append_and_purge(index)));
    assert!(fixture.files().len() <= 10, "{:?}", fixture.files());
    fixture.restart();
}

#[test]
fn spare_segments_are_deleted_if_the_disk_is_nearly_full() {
    let files_after_a_purge = |min_free_bytes| {
        let mut fixture = Fixture::new(SegmentSettings { expected_bytes: 1 << 20, min_free_bytes, ..TINY });
        (0..100).for_each(|index| fixture.write(&entry(index, vec![1; 1_500])));
        fixture.write(&append_and_purge(200));
        fixture.files().len()
    };
    assert!(files_after_a_purge(0) > 12);
    assert_eq!(files_after_a_purge(u64::MAX), 3, "the active segment, the next one, and the manifest");
}

#[test]
fn a_rewrite_does_not_restore_what_was_changed_meanwhile() {
    let mut fixture = Fixture::with_records(4);
    let live = fixture.log.shared.live_values(NonZeroU64::MIN);
    let mut batch = entry(2, vec![8]);
    batch.truncate(GROUP, 3);
    batch.purge(GROUP, 0, vec![1]);
    fixture.write(&batch);
    fixture.log.shared.rewrite(NonZeroU64::MIN, live).unwrap();
    assert_eq!(fixture.log.shared.live_values(NonZeroU64::MIN), []);
    fixture.restart();
}

#[test]
fn a_manifest_that_cannot_be_written_loses_nothing() {
    for restarts in [false, true] {
        let mut fixture = Fixture::with_records(4);
        let obstacle = fixture.path.join("manifest.new");
        fs::create_dir(&obstacle).unwrap();
        assert!(matches!(fixture.log.write(&entry(4, vec![1])), Err(StoreError::Disk(_))));
        fs::remove_dir(&obstacle).unwrap();
        if restarts {
            fixture.restart();
        }
        fixture.write(&entry(4, vec![2]));
        fixture.restart();
    }
}

#[test]
fn reads_are_right_while_the_thread_recycles_segments() {
    let mut fixture = Fixture::new(SegmentSettings { has_thread: true, ..TINY });
    let mut idle = LogBatch::default();
    (0..20).for_each(|index| idle.put_entry(GROUPS[1], index, vec![index as u8; 1_500]));
    fixture.write(&idle);
    let Fixture { log, mut model, path, _directory } = fixture;
    thread::scope(|scope| {
        let batches = (1..1_500).map(append_and_purge).inspect(|batch| model.apply(batch));
        let writer = scope.spawn(|| batches.for_each(|batch| log.write(&batch).unwrap()));
        while !writer.is_finished() {
            let entries = GROUPS.map(|group| log.entries(group, 0..u64::MAX).unwrap()).concat();
            assert!(entries.len() >= 20 && entries.iter().all(|(index, entry)| *entry == [*index as u8; 1_500]));
            thread::yield_now();
        }
    });
    assert!(lock(&log.shared.contents).records.start > 1, "no segment was reclaimed");
    drop(log);
    assert!(content(&SegmentLog::open(&path, TINY).unwrap()) == model);
}

#[test]
fn the_bytes_are_frozen() {
    let mut fixture = Fixture::new(TINY);
    fixture.write(&entry(7, (0..=255).cycle().take(600).collect()));
    let mut batch = LogBatch::default();
    batch.put_vote(GROUPS[1], b"vote".to_vec());
    batch.truncate(GROUP, 8);
    batch.purge(GROUP, 6, b"purged".to_vec());
    fixture.write(&batch);
    for (file, frozen) in [
        ("0000000001.seg", include_str!("../../../../../tests/golden/log-segment-v1.hex")),
        ("manifest", include_str!("../../../../../tests/golden/log-manifest-v1.hex")),
    ] {
        let bytes = fs::read(fixture.path.join(file)).unwrap();
        let hex: Vec<String> = bytes.iter().take(4 * SECTOR_BYTES).map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex.concat(), frozen.replace('\n', ""), "{file}: a changed format needs a new version");
    }
    assert_eq!(fuzz_log_segment(&fs::read(&fixture.files()[0]).unwrap()), 2);
    fixture.restart();
}

#[test]
fn a_scrub_leaves_the_live_values_and_no_purged_byte() {
    for entries in [20, 47, 100] {
        let mut fixture = Fixture::new(TINY);
        (1..=entries).for_each(|index| fixture.write(&append_and_purge(index)));
        let has_purged = |fixture: &Fixture| {
            let bytes: Vec<u8> = fixture.files().iter().flat_map(|path| fs::read(path).unwrap()).collect();
            bytes.chunk_by(u8::eq).any(|run| run.len() > 100 && (1..=entries - 5).contains(&run[0].into()))
        };
        assert!(has_purged(&fixture), "{entries} entries");
        fixture.log.scrub().unwrap();
        assert!(!has_purged(&fixture), "{entries} entries");
        fixture.write(&append_and_purge(entries + 1));
        fixture.restart();
        assert!(content(&fixture.log) == fixture.model);
    }
}
