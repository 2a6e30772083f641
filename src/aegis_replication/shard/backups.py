"""The requests by which a client takes a backup, and their answers.

Without shards, the client has the leader freeze its state (Freeze). With shards, it finds the leaders (Find), has them
all pause and freeze their states (Pause), and then lets them go on (Resume). If no leader committed an entry in
between, all frozen states were current when the last Pause was answered. The client then reads the states (Read).
"""

from collections.abc import Iterable, Mapping
from typing import Annotated, Final, TypeAlias

import msgspec

from aegis_replication._base.ids import CATALOG_GROUP, GroupId, Term
from aegis_replication._base.typed_decoders import Decoder, decoder_of
from aegis_replication.errors import InvalidArgument, Unavailable
from aegis_replication.log import SnapshotMeta

PAUSE_MS: Final = 500
PAUSE_MS_MAX: Final = 4_000
"""For how long leaders wait for a Resume before they go on by themselves: at the first attempt, and at most."""

KEPT_MS: Final = 60_000
"""For how long a node keeps the frozen states of a backup after the last request about it."""


class _Request(msgspec.Struct, frozen=True, array_like=True):
    """A request of kind SHARD_BACKUP, to one node."""

    backup: int  # a random number that names one attempt


class Find(_Request, frozen=True, tag=1):
    """Ask which groups the node leads. It keeps what it has frozen for this backup for longer. Result: Leading."""


class Pause(_Request, frozen=True, tag=2):
    """Propose no commands in `groups`, and freeze their states. Result: a Part for each."""

    groups: tuple[GroupId, ...]
    pause_ms: Annotated[int, msgspec.Meta(ge=1, le=PAUSE_MS_MAX)] = PAUSE_MS


class Resume(_Request, frozen=True, tag=3):
    """End the pause, and confirm that the frozen states were current until now. Result: None."""


class Read(_Request, frozen=True, tag=4):
    """Ask for the next chunk of a frozen state, of which the client has `offset` bytes. Result: Chunk."""

    group: GroupId
    offset: int
    is_batched: bool = False  # whether the reply may have `Chunk.following`


class Release(_Request, frozen=True, tag=5):
    """End the pause, and forget the frozen states. Result: None."""


class Freeze(_Request, frozen=True, tag=6):
    """Freeze the only group of a cluster without shards, with all acknowledged writes. Result: a list of one Part."""


BackupRequest: TypeAlias = Find | Pause | Resume | Read | Release | Freeze


class Leading(msgspec.Struct, frozen=True, array_like=True):
    """The groups that one node leads."""

    terms: dict[GroupId, Term]
    shards: tuple[GroupId, ...]  # all that its catalog names
    halts: dict[GroupId, str] = {}  # why its replicas have halted, without the messages of exceptions


class Part(msgspec.Struct, frozen=True, array_like=True):
    """The frozen state of one group."""

    group: GroupId
    meta: SnapshotMeta
    size_bytes: int  # an estimate
    # Of a shard: its own, which says what range it holds. Of the catalog: all. Without shards, only a Splittable engine
    # has a generation.
    generations: dict[GroupId, int]


class Chunk(msgspec.Struct, frozen=True, array_like=True):
    """Part of one piece of a frozen state. `data` is empty after the last piece."""

    data: bytes
    checksum: int | None  # CRC-32 of the whole piece if it ends here
    following: tuple[Chunk, ...] = ()  # further chunks in the same reply


decode_backup_request: Decoder[BackupRequest] = decoder_of(
    BackupRequest, "malformed request for a backup", InvalidArgument
)
"""Returns the request in the body of a SHARD_BACKUP. Raises InvalidArgument if it is malformed."""


def choose_leaders(answers: Mapping[str, Leading]) -> dict[str, tuple[GroupId, ...]]:
    """Return the groups to pause at each address. Raises Unavailable, which names the groups without a leader."""
    claims = sorted((term, address, group) for address, each in answers.items() for group, term in each.terms.items())
    leaders = {group: address for _, address, group in claims}  # the highest term counts
    missing = sorted({shard for each in answers.values() for shard in each.shards} - leaders.keys())
    names = [f"shard {shard}" for shard in missing] + ([] if CATALOG_GROUP in leaders else ["the catalog"])
    if names:
        halts = {shard: why for each in answers.values() for shard, why in each.halts.items()}
        cause = next((f": shard {shard} {halts[shard]}" for shard in missing if shard in halts), "")
        raise Unavailable(f"no leader of {', '.join(names)} responds{cause}")
    return {at: tuple(group for group in sorted(leaders) if leaders[group] == at) for at in sorted({*leaders.values()})}


def check_coverage(parts: Iterable[Part]) -> None:
    """Raise Unavailable unless the shards are those of the frozen catalog, and so hold each key exactly once."""
    generations = {part.group: part.generations for part in parts}
    named = generations.pop(CATALOG_GROUP)
    if not named:
        raise Unavailable("the cluster has no shards yet")
    if differing := named.items() ^ {(shard, own[shard]) for shard, own in generations.items()}:
        raise Unavailable(f"shard {min(differing)[0]} is splitting or merging")
