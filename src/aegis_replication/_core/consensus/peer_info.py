"""What a node says of itself when it connects, and why another node may refuse it."""

from enum import Enum, auto
from typing import Final

import msgspec

from aegis_replication.log import FORMAT_LOWEST, NOTHING, EntryId

CHECKS_ACCESS: Final = 1 << 5
"""The bit of Introduction.features that says: enforces access rules, and knows the requests LOGIN and ACCESS."""


class PeerInfo(msgspec.Struct, frozen=True, gc=False):
    """What a node says of itself in the handshake of every connection with a peer.

    Each field travels in the field of `wire.Hello` that has its name, so a new fact needs one field here and one there.
    """

    incarnation: int = 0  # of its data directory; 0: not told
    peer_address: str = ""  # where its peers connect
    priority: int = 1  # how much it wants to lead, see RaftConfig
    configuration: EntryId = NOTHING  # the entry that holds the configuration in force there
    format_highest: int = FORMAT_LOWEST  # the newest format that it can read and write
    has_log: bool = False  # whether it holds more of any group than the entry that every founder makes for itself
    origin: int = 0  # of the cluster that its data is from, see Configuration; 0: of none, or not known yet
    features: int = 0  # bits: which messages its program knows beside those of the first version
    commands: bytes = b""  # the commands that its program reads, see state_machine.member_programs; b"": not told
    python: str = ""  # the version of Python that it runs on; "": not told
    client_address: str = ""  # where its clients connect; "": nowhere
    is_sharded: bool = False  # whether its cluster has a catalog and shards
    sharding: str = ""  # the settings with which it would found shards, see Sharding.describe; "": none


class Cause(Enum):
    """What a node holds against a peer."""

    FORMAT = auto()  # its program can't read what the group writes
    DIRECTORY = auto()  # it is known with another data directory
    STRANGER = auto()  # it is no member
    ORIGIN = auto()  # its data is from another cluster
    SHARDING = auto()  # its settings for shards are other ones


class PeerRefusal(msgspec.Struct, frozen=True, gc=False):
    """Why a peer gets no connection."""

    cause: Cause  # for decisions
    reason: str  # for people: what is wrong, and what to do
