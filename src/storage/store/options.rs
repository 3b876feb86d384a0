//! RocksDB's options, with reasons.

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, Options, WriteBufferManager,
};

use super::StoreSettings;
use crate::base::limits;
use crate::base::platform::{self, Memory};

/// RocksDB tunes the rate of table writes between its maximum and that divided by this number.
const RATE_RANGE: u64 = 20;
/// Period of the rate limit, in microseconds. A short one spreads the writes evenly, and is tuned every second.
const RATE_PERIOD_US: i64 = 10_000;
/// Flushes go before compactions, except once in this many times. It is RocksDB's default.
const RATE_FAIRNESS: i32 = 10;
/// Size of RocksDB's own log. It is small, because only developers read it.
const INFO_LOG_BYTES: usize = 4 * 1024 * 1024;

/// If this fraction of a table's entries are deletions, it is compacted soon.
const MOSTLY_DELETIONS: f64 = 0.75;

/// Compactions move the live values out of this share of the blob files, the oldest ones.
pub(super) const BLOB_GC_AGE_CUTOFF: f64 = 0.5;

/// The threads, files and memory that a store may use. The default fits the smallest machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreResources {
    pub(super) threads: u64,
    /// Further tables are opened when they are read.
    pub(super) open_tables: u64,
    /// Bytes of memory beyond which the process is killed.
    memory_limit: Option<u64>,
}

impl StoreResources {
    /// `spare_files` is what the connections of clients leave of the limit of open files. Tables get half of it, and the
    /// rest is for the log, peers and transfers.
    #[must_use]
    pub(crate) fn new(threads: u64, spare_files: u64) -> Self {
        Self {
            threads: threads.clamp(*limits::BACKGROUND_THREADS.start(), *limits::BACKGROUND_THREADS.end()),
            open_tables: (spare_files / 2).clamp(*limits::OPEN_TABLES.start(), *limits::OPEN_TABLES.end()),
            memory_limit: None,
        }
    }

    pub(crate) const fn with_memory(self, memory: Memory) -> Self {
        let memory_limit = match memory {
            Memory::Limited(bytes) => Some(bytes),
            Memory::Shared(_) | Memory::Unknown => None,
        };
        Self { memory_limit, ..self }
    }

    /// Bytes that may wait for the disk before the groups do. A node that waits is better than one that is killed.
    pub(super) fn max_backlog_bytes(self, settings: &StoreSettings) -> usize {
        let limit = self.memory_limit.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX);
        let beside_caches =
            limit.saturating_sub(settings.block_cache_bytes).saturating_sub(settings.write_buffer_bytes);
        settings
            .write_buffer_bytes
            .min(limits::MAX_DISK_BACKLOG_BYTES)
            .min(beside_caches / limits::DISK_BACKLOG_DIVISOR)
    }
}

impl Default for StoreResources {
    fn default() -> Self {
        Self::new(0, 0)
    }
}

/// Resources that all column families share.
pub(super) struct SharedOptions {
    resources: StoreResources,
    blocks: Cache,
    buffers: WriteBufferManager,
    buffer_bytes: usize,
    /// Size of the filter of a write buffer, as a share of the largest size of the buffer.
    filter_ratio: f64,
}

impl SharedOptions {
    pub(super) fn new(settings: &StoreSettings, resources: StoreResources, groups: usize) -> Self {
        let buffers = WriteBufferManager::new_write_buffer_manager(settings.write_buffer_bytes, false);
        let blocks = Cache::new_lru_cache(settings.block_cache_bytes);
        // About ten bits for a row. The filter of an empty buffer counts against the budget too, and buffers of many groups
        // stay small, so all filters together get at most 2 % of it.
        let filter_ratio = f64::min(0.005, 0.08 / groups as f64);
        Self { resources, blocks, buffers, buffer_bytes: settings.write_buffer_bytes, filter_ratio }
    }

    /// Options of the database. An incomplete record at the end of the write-ahead log was never acknowledged and is
    /// dropped; with damage anywhere else in it the database does not open. `wal_check` checks the log first, for
    /// damage that RocksDB takes for an incomplete record. It does not support recycled or compressed logs.
    pub(super) fn database(&self) -> Options {
        // Left alone, it would be the maximum of the rate limit below, which delays nothing.
        let delayed_rate = self.resources.threads * limits::DELAYED_WRITE_BYTES_PER_S;
        let mut options = parsed(&format!("delayed_write_rate={delayed_rate}"));
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
        options.set_track_and_verify_wals_in_manifest(true);
        options.set_paranoid_checks(true);
        options.set_write_buffer_manager(&self.buffers);
        options.set_max_open_files(self.resources.open_tables as i32);
        options.set_max_background_jobs(self.resources.threads as i32);
        // A single compaction runs at the base rate, so it leaves the disk to the log. A lasting backlog raises the rate.
        let max_rate = self.resources.threads * limits::BASE_TABLE_BYTES_PER_S * RATE_RANGE;
        // RocksDB's threads would wait on the real clock for a time of the simulated one.
        if platform::simulated_machine().is_none() {
            options.set_auto_tuned_ratelimiter(max_rate as i64, RATE_PERIOD_US, RATE_FAIRNESS);
        }
        options.set_max_log_file_size(INFO_LOG_BYTES);
        options.set_keep_log_file_num(2);
        options.set_bytes_per_sync(1024 * 1024);
        options
    }

    fn family(&self, mut options: Options, buffer_bytes: usize) -> Options {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&self.blocks);
        table.set_bloom_filter(limits::FILTER_BITS_PER_ENTRY, false);
        table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        table.set_partition_filters(true);
        table.set_cache_index_and_filter_blocks(true);
        table.set_pin_top_level_index_and_filter(true);
        table.set_format_version(5);
        table.set_block_size(limits::BLOCK_BYTES);
        options.set_block_based_table_factory(&table);
        options.set_write_buffer_size(buffer_bytes);
        options.set_max_write_buffer_number(3);
        options.set_compression_type(DBCompressionType::Lz4);
        options.set_level_compaction_dynamic_level_bytes(true);
        options
    }

    /// The default family, which has the identity. Also that of an old log, which is only read.
    pub(super) fn default_family(&self) -> Options {
        self.family(Options::default(), 1024 * 1024)
    }

    /// A group's state.
    pub(super) fn state(&self) -> Options {
        // Each table has one kind of rows. Those that are ordered by expiry then sink without being rewritten.
        let cut = parsed("sst_partitioner_factory={id=SstPartitionerFixedPrefixFactory;length=1}");
        let mut options = self.family(cut, (self.buffer_bytes / 4).max(2 * 1024 * 1024));
        options.set_level_zero_file_num_compaction_trigger(limits::LEVEL0_TABLES as i32);
        options.set_max_bytes_for_level_base(limits::BASE_LEVEL_BYTES);
        // A new table is soon compacted, and compressed then. Compressing it in the flush would cost more time than it
        // saves space.
        options.set_compression_per_level(&[DBCompressionType::None, DBCompressionType::Lz4]);
        // Most reads are for new keys. Without a filter, each of them searches the write buffers.
        options.set_memtable_whole_key_filtering(true);
        options.set_memtable_prefix_bloom_ratio(self.filter_ratio);
        // Blob files are only read: they have the large responses from before cluster version 14, until a scrub moves those.
        // Without a cache, every replay of such a response would wait for a turn at the disk, and read it twice.
        options.set_blob_cache(&self.blocks);
        options.set_enable_blob_gc(true);
        options.set_blob_gc_age_cutoff(BLOB_GC_AGE_CUTOFF);
        options.set_blob_gc_force_threshold(0.5);
        // After a backlog of expired records is removed, tables are small and consist mostly of deletions. They would
        // be compacted with the removed records only after enough new writes, and free the disk late. This option
        // compacts them soon. Traffic that removes as many records as it adds stays below the threshold.
        options.add_compact_on_deletion_collector_factory(0, 0, MOSTLY_DELETIONS);
        options
    }
}

/// Default options with some for which the crate has no setter. They come first, because parsing drops the handles of
/// caches.
fn parsed(text: &str) -> Options {
    Options::default().get_options_from_string(text).expect("the linked RocksDB knows these options")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backlog_shrinks_under_a_tight_memory_limit() {
        let backlog_mib = |buffer_mib: usize, memory| {
            let settings = StoreSettings { block_cache_bytes: 128 << 20, write_buffer_bytes: buffer_mib << 20 };
            StoreResources::default().with_memory(memory).max_backlog_bytes(&settings) >> 20
        };
        assert_eq!([96, 512].map(|buffer_mib| backlog_mib(buffer_mib, Memory::Shared(1 << 20))), [96, 128]);
        assert_eq!([1_024, 512, 200].map(|mib| backlog_mib(96, Memory::Limited(mib << 20))), [96, 36, 0]);
    }
}
