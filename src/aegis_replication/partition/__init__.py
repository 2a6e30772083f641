"""Ordered partition keys, and strategies that map them to token ranges. See docs/reference/partition.md.

Names are imported at their first use, because a client needs few of them. `__init__.pyi` lists them for type checkers.
"""

from aegis_replication._base.lazy import lazy_names

_HOMES = {
    "PartitionKey": "partition.key",
    "KeyValue": "partition.encoding",
    "KeyExtractor": "partition.key",
    "Strategy": "partition.strategy",
    "strategy_from_bytes": "partition.registry",
    "HashStrategy": "partition.strategies",
    "RangeStrategy": "partition.strategies",
    "ListStrategy": "partition.strategies",
    "CompositeStrategy": "partition.strategies",
    "TimeStrategy": "partition.calendar",
    "TimeBucket": "partition.calendar",
    "RoundRobinStrategy": "partition.strategies",
    "SlotStrategy": "partition.slots",
    "SLOT_COUNT": "partition.slots",
    "slot_of": "partition.slots",
    "hash_tag": "partition.slots",
    "PartitionRange": "partition.ranges",
    "PartitionMap": "partition.map",
    "PartitionStrategy": "partition.strategy:Strategy",
}

__all__ = [*_HOMES]
__getattr__, __dir__ = lazy_names(__name__, _HOMES)
