"""The formats of key-value snapshots. Each part of a snapshot begins with a head `["key-value", format, ...]`."""

from enum import IntEnum, unique


@unique
class SnapshotFormat(IntEnum):
    """The kind of part that a head introduces. docs/internals/data-files.md gives the layouts. Never reuse a number."""

    KEYS = 1
    INTENTS = 2  # the unresolved transactions of a shard
    GENERATION = 3  # of a shard that has split, with the keys that it has split off
    INHERITANCE = 4  # as GENERATION, with the entry format and the lift that the new shard inherits
    TRACKED_KEYS = 5  # with a history and leases
    DELIMITED = 6  # as INHERITANCE, but a GENERATION head follows the pieces, whose number isn't given
    MERGES = 7  # of a shard that has taken part in a merge, with the blocks that it has staged
    INSTANCES = 9  # absent if there are no instances
    INDEXES = 10  # the registered indexes and their marks; absent if there never were any
