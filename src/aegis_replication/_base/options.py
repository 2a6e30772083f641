"""The types of the options that many calls of the client share."""

from typing import Final, Literal, TypeAlias, TypedDict

ReadLevel: TypeAlias = Literal["one", "quorum", "linearizable", "all"]
"""The consistency level of a read. "linearizable" is another name for "quorum"."""

WriteLevel: TypeAlias = Literal["quorum", "linearizable", "all"]
"""The consistency level of a write."""

ObjectLevel: TypeAlias = Literal["one", "quorum", "all"]
"""The consistency level of a call to a CRDT object."""

ReadReplica: TypeAlias = Literal["leader", "any"]
"""The replica that serves a read."""


class ReadOptions(TypedDict, total=False):
    """The options of `Client.get`."""

    consistency: ReadLevel | None
    replica: ReadReplica
    max_staleness: float | None
    timeout: float | None


class WriteOptions(TypedDict, total=False):
    """The options of `Client.delete`, which all writes have."""

    consistency: WriteLevel | None
    timeout: float | None


class ObjectOptions(TypedDict, total=False):
    """The options of a call to a CRDT object."""

    consistency: ObjectLevel | None
    timeout: float | None


BUFFERED_EVENTS_DEFAULT: Final = 256
"""How many unread events a stream keeps by default. When one more comes, the oldest is dropped."""
