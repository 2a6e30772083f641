"""The configuration of RocksDB: the options for opening a database, and those that follow its size."""

from typing import Final

import rocksdict

from aegis_replication.storage._disk_store.working_space import SpaceLimits

_MEBIBYTE: Final = 1024 * 1024
CACHE_BYTES: Final = 96 * _MEBIBYTE
CACHE_BYTES_MIN: Final = 8 * _MEBIBYTE  # while memory is scarce
_BLOCK_BYTES: Final = 8 * 1024
WRITE_BUFFER_BYTES: Final = 48 * _MEBIBYTE  # usually enough for the writes between two checkpoints
_WRITE_BUFFERS: Final = 3
_FILTER_BITS: Final = 24  # per key: each insert looks for a previous item, and a false positive reads the disk
_WHOLE_FILTER_KEYS: Final = CACHE_BYTES // 2 * 8 // _FILTER_BITS  # the filters of this many keys fill half the cache
_SCALE_STEP_BYTES: Final = 768 * _MEBIBYTE  # with each such amount of data, the first two levels grow by one step
_SCALE_MAX: Final = 4
_LEVEL_0_FILES: Final = 4  # per step
_BASE_LEVEL_BYTES: Final = 256 * _MEBIBYTE  # per step

COMPACTION_TRIGGER: Final = "level0_file_num_compaction_trigger"
"""The option that says how many files in level 0 start a compaction."""


def make_cache() -> rocksdict.Cache:
    """Return a cache for the blocks of one database."""
    # Each insert looks up a filter per level in the cache. Unlike the LRU cache, this one takes no lock for that.
    return rocksdict.Cache.new_hyper_clock_cache(CACHE_BYTES, _BLOCK_BYTES)


def opening_options(cache: rocksdict.Cache) -> rocksdict.Options:
    """Return options under which neither memory use nor the time to open grows with the data."""
    blocks = rocksdict.BlockBasedOptions()
    blocks.set_block_cache(cache)
    blocks.set_block_size(_BLOCK_BYTES)
    blocks.set_bloom_filter(_FILTER_BITS, False)
    blocks.set_index_type(rocksdict.BlockBasedIndexType.two_level_index_search())
    blocks.set_metadata_block_size(32 * 1024)  # the size of a partition of an index or a filter
    blocks.set_cache_index_and_filter_blocks(True)
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(True)
    options = rocksdict.Options(raw_mode=True)  # the default mode would unpickle values
    options.set_block_based_table_factory(blocks)
    options.set_write_buffer_size(WRITE_BUFFER_BYTES)
    options.set_max_write_buffer_number(_WRITE_BUFFERS)
    options.set_memtable_whole_key_filtering(True)
    options.set_memtable_prefix_bloom_ratio(0.02)
    # The last level holds most of the data. The others are rewritten too often to be worth compressing.
    options.set_compression_type(rocksdict.DBCompressionType.none())
    options.set_bottommost_compression_type(rocksdict.DBCompressionType.lz4())
    options.set_disable_auto_compactions(True)  # until `options_for_size` is applied
    options.set_max_bytes_for_level_multiplier(5)
    # By default, the limit of open files is divided among 64 shards, and reads reopen the files of a crowded shard.
    options.set_table_cache_num_shard_bits(0)
    options.add_compact_on_deletion_collector_factory(16_384, 8_192, 0.0)  # scans have to step over deleted keys
    options.set_avoid_unnecessary_blocking_io(True)
    options.set_max_manifest_file_size(4 * _MEBIBYTE)
    options.set_max_log_file_size(4 * _MEBIBYTE)
    options.set_keep_log_file_num(2)
    return options


def options_for_size(
    keys: int, size_bytes: int, limits: SpaceLimits, *, is_stuck: bool, is_starting: bool = False
) -> dict[str, str]:
    """Return the options that are set on an open database of this size, within the `limits` of its volume.

    `is_stuck` means that the engine refuses writes, because a compaction doesn't fit on the disk. While
    `is_starting`, compactions wait, so that they don't slow the replay of the log.
    """
    # Larger first levels make compaction cheaper, but each file in level 0 slows every scan and may hold obsolete rows.
    scale = min(1 + size_bytes // _SCALE_STEP_BYTES, _SCALE_MAX, max(limits.compaction_bytes // _BASE_LEVEL_BYTES, 1))
    files = scale * _LEVEL_0_FILES
    # While the engine is stuck, RocksDB's limit on level 0 would block flushes, and so the shutdown of the node.
    backlog_files = 1000 if is_stuck else 16
    # While the filters fit the cache, whole filters halve the time of a lookup. Otherwise they are eight times slower
    # than partitioned ones, because each cache miss reads the filter of a whole file.
    is_partitioned = keys > _WHOLE_FILTER_KEYS
    return {
        "disable_auto_compactions": str(is_starting).lower(),
        COMPACTION_TRIGGER: str(files),
        "level0_slowdown_writes_trigger": str(files + backlog_files),
        "level0_stop_writes_trigger": str(files + 2 * backlog_files),
        # The base level is rewritten together with level 0, for which it leaves a third of the limit.
        "max_bytes_for_level_base": str(min(scale * _BASE_LEVEL_BYTES, limits.compaction_bytes * 2 // 3)),
        "max_compaction_bytes": str(limits.compaction_bytes // 2),  # RocksDB may widen a compaction to twice this
        "target_file_size_base": str(limits.table_bytes),
        "block_based_table_factory": f"{{partition_filters={str(is_partitioned).lower()}}}",
        "uncache_aggressiveness": "10000",  # evict the blocks of deleted files; rocksdict can't set this before opening
    }
