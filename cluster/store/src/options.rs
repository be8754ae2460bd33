//! How RocksDB is configured, and the sizes of its memtables, its tables and the blob files.

use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType, DBRecoveryMode, LogLevel,
    Options,
};

use super::keys;

pub(super) const MIB: usize = 1 << 20;
/// The most memtables that a column family may have. Beyond that, writes wait for the only flush
/// thread.
const MEMTABLES_MAX: i32 = 6;
/// With this many memtables waiting for a flush, the store is congested. With one more, RocksDB
/// slows down all writes.
pub(super) const CONGESTED_MEMTABLE_COUNT: u64 = MEMTABLES_MAX as u64 - 2;
const REPLICAS_MEMTABLE_BYTES_MAX: usize = 4 * MIB;
pub(super) const BLOCK_CACHE_BYTES: usize = 16 * MIB;
pub(super) const TABLE_BLOCK_BYTES: usize = 16 << 10;
/// The size limit for the write-ahead log. It is larger than the memtables, so that flushes are
/// triggered by full memtables and not by this limit.
const WAL_BYTES_MAX: u64 = 2 * StoreSizes::MAX.memtable_bytes as u64;
/// The size of the first level of tables, and of the input of one compaction below it. So a
/// compaction needs at most about twice this much room, whatever the size of the store.
const COMPACTION_INPUT_BYTES_MAX: u64 = 32 * MIB as u64;
/// The free disk space that RocksDB needs for its compactions while data is written to it. A store
/// that is smaller than this needs less.
pub const COMPACTION_HEADROOM_BYTES: u64 = 2 * COMPACTION_INPUT_BYTES_MAX;
const SST_TABLE_TARGET_BYTES: u64 = COMPACTION_INPUT_BYTES_MAX / 8;
/// The size of one write of a flush. A sync of the write-ahead log is several disk requests in a
/// row, and each may wait for such a write. Smaller writes would waste the IOPS of cloud volumes.
const FLUSH_WRITE_BYTES_MAX: u64 = 256 << 10;
const OPEN_FILES_MAX: i32 = 512;

/// The sizes that differ between stores: on a node with little memory, and in tests.
#[derive(Clone, Copy)]
pub(super) struct StoreSizes {
    /// The size of one memtable of the entries' column family, in bytes.
    pub(super) memtable_bytes: usize,
    /// The size in bytes at which a blob file is complete, which is also what one step of upkeep
    /// copies. It is kept small also because a file system with online discard blocks all syncs
    /// while it discards a deleted file's blocks.
    pub(super) blob_file_bytes: u64,
}

impl StoreSizes {
    /// The sizes for a node with enough memory.
    pub(super) const MAX: Self = Self {
        memtable_bytes: 8 * MIB,
        blob_file_bytes: 8 * MIB as u64,
    };

    /// The sizes for a node that may use `memory_bytes` of memory.
    pub(super) fn for_memory(memory_bytes: u64) -> Self {
        /// A memtable takes at most the node's memory divided by this.
        const MEMORY_TO_MEMTABLE_RATIO: u64 = 96;
        const MEMTABLE_BYTES_MIN: u64 = 2 * MIB as u64;

        let share = memory_bytes / MEMORY_TO_MEMTABLE_RATIO;
        let memtable = share.clamp(MEMTABLE_BYTES_MIN, Self::MAX.memtable_bytes as u64);
        Self {
            memtable_bytes: memtable as usize,
            ..Self::MAX
        }
    }
}

/// The database options for a store that is written to.
pub(super) fn for_writing(use_direct_io: bool) -> Options {
    // Each file of the write-ahead log describes the one before it, and there must be such a file.
    let mut options = common_options("track_and_verify_wals=true");
    // Flushed data is read much later or never. In the page cache it would displace other data, and
    // touching a page for the first time is expensive on a virtual machine.
    options.set_use_direct_io_for_flush_and_compaction(use_direct_io);
    options
}

/// The database options for reading the tables without the write-ahead log, as recovery does.
pub(super) fn for_inspection() -> Options {
    common_options("track_and_verify_wals=false")
}

/// The database options for every purpose. `wal_option` is in RocksDB's text form, because the Rust
/// binding has no setter for it.
fn common_options(wal_option: &str) -> Options {
    let mut options = Options::default()
        .get_options_from_string(wal_option)
        .expect("RocksDB has this option");
    options.create_if_missing(true);
    options.create_missing_column_families(true);

    // Recovery has checked the log and cut it. Should RocksDB find a fault all the same, it must
    // not go on behind it.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    options.set_max_open_files(OPEN_FILES_MAX);
    options.set_max_background_jobs(2);

    // Sync files incrementally, or a large flush would delay the next sync of the write-ahead log.
    options.set_bytes_per_sync(MIB as u64);
    options.set_writable_file_max_buffer_size(FLUSH_WRITE_BYTES_MAX);
    // Backlogs are read sequentially, so let the operating system read ahead.
    options.set_advise_random_on_open(false);
    options.set_allow_concurrent_memtable_write(false);
    options.set_enable_write_thread_adaptive_yield(false);

    options.set_log_level(LogLevel::Warn);
    options.set_stats_dump_period_sec(0);
    options.set_max_log_file_size(4 * MIB);
    options.set_keep_log_file_num(4);
    options
}

/// The store's two column families, which share one block cache.
pub(super) fn family_descriptors(sizes: StoreSizes) -> [ColumnFamilyDescriptor; 2] {
    let cache = Cache::new_lru_cache(BLOCK_CACHE_BYTES);
    let replicas = family_options(
        &cache,
        sizes.memtable_bytes.min(REPLICAS_MEMTABLE_BYTES_MAX),
    );
    let entries = family_options(&cache, sizes.memtable_bytes);
    [
        ColumnFamilyDescriptor::new(keys::REPLICAS_FAMILY, replicas),
        ColumnFamilyDescriptor::new(keys::ENTRIES_FAMILY, entries),
    ]
}

/// The options of a column family whose memtables have `memtable_bytes` each.
pub(super) fn family_options(cache: &Cache, memtable_bytes: usize) -> Options {
    let mut options = Options::default();
    options.set_block_based_table_factory(&table_options(cache));
    options.set_compression_type(DBCompressionType::None);
    options.set_write_buffer_size(memtable_bytes);
    options.set_max_write_buffer_number(MEMTABLES_MAX);
    options.set_max_bytes_for_level_base(COMPACTION_INPUT_BYTES_MAX);
    options.set_max_compaction_bytes(COMPACTION_INPUT_BYTES_MAX);
    options.set_target_file_size_base(SST_TABLE_TARGET_BYTES);

    // Compact files with many tombstones at once, to reclaim the space of the removed records.
    let window_keys = 1024;
    let tombstones_in_window = 256;
    let tombstone_ratio = 0.25;
    options.add_compact_on_deletion_collector_factory(
        window_keys,
        tombstones_in_window,
        tombstone_ratio,
    );
    options
}

fn table_options(cache: &Cache) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_block_size(TABLE_BLOCK_BYTES);
    // Without a filter, looking for a new group's state would read the block after all states,
    // which holds a whole snapshot chunk and is too large for the cache.
    table.set_bloom_filter(10.0, false);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_format_version(6);
    table
}
