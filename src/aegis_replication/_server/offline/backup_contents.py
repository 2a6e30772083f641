"""Counts what a backup holds, and reads its keys, without loading them all into memory."""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

import msgspec

from aegis_replication._base.ids import OWN_GROUP, GroupId
from aegis_replication._core.auth.rules import list_users
from aegis_replication._core.consensus.configuration import decode_configuration
from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.sharding.shard_machine import shard_state_of
from aegis_replication._core.transactions.commands import Resolve, TransactionId
from aegis_replication._core.transactions.intents import Intents
from aegis_replication._keys.footprints import LockSet
from aegis_replication._keys.store.memory import MemoryStore
from aegis_replication.state_machine.base import finish
from aegis_replication.state_machine.message import Footprint
from aegis_replication.state_machine.misdirected import KEYS_AND_VALUES
from aegis_replication.state_machine.sessions import machine_of
from aegis_replication.state_machine.store import Row
from aegis_replication.storage.backup_file import BackupReader


class BackupContents(msgspec.Struct, frozen=True):
    """The number of items of each kind in a backup."""

    keys: int = 0
    instances: int = 0  # of replicated classes; a cluster with a single `state_machine` has one
    objects: int = 0  # CRDTs
    leases: int = 0
    users: int = 0
    machine: str = ""  # the kind of the `state_machine`, whose items can't be counted; "" for keys and values

    def __str__(self) -> str:
        counts = msgspec.structs.asdict(self)
        if machine := counts.pop("machine"):
            counts = {name: counts[name] for name in ("objects", "users")}
        texts = [f"{count:,} {name[:-1] if count == 1 else name}" for name, count in counts.items()]
        return ", ".join([f"the state of {machine}", *texts] if machine else texts)


class CountingStore(MemoryStore):
    """A store that counts the rows of a snapshot, and keeps only those of the latest piece."""

    rows: Iterable[Row] = ()
    row_count = 0

    def __len__(self) -> int:
        return self.row_count + super().__len__()

    def restore(self, pieces: Iterable[list[Row]]) -> Iterator[None]:
        """Offer each piece in `rows` for one step."""
        for rows in pieces:
            self.rows, self.row_count = rows, self.row_count + len(rows)
            yield
        self.rows = ()

    def open_sibling(self) -> CountingStore:
        """Return a store for the instances of a class."""
        return CountingStore()


class BackupKeys:
    """The keys of a backup. Each is in exactly one shard: what a split or merge holds besides is only a copy."""

    def __init__(self, backup: BackupReader, on_progress: Callable[[int, int], None] = lambda *_: None) -> None:
        """Read all parts of a backup, and count their items. Raises CorruptRecord or IncompatibleVersion."""
        self._backup, self._intents, self._committed = backup, dict[GroupId, Intents](), set[TransactionId]()
        self.read_bytes = keys = instances = 0
        own = ""
        leases = set[int]()  # a lease may be known to several shards
        for group in backup.shards or [backup.head.group]:
            if (kind := machine_of(next(backup.pieces(group), b""))[0]) != KEYS_AND_VALUES:
                own, instances = kind, int(not backup.shards)
                continue
            machine = shard_machine(store=CountingStore())  # also reads unsharded snapshots
            for _ in machine.restore_in_steps(self._pieces(group)):
                on_progress(self.read_bytes, backup.size)
            state = shard_state_of(machine)
            self._intents[group] = state.intents
            self._committed.update(state.intents.records)
            keys, instances = keys + len(state), instances + sum(state.instances.counts().values())
            if state.tracked is not None:
                leases.update(lease.id for lease in state.tracked.leases.snapshot() if lease.ttl_ms)
        users = list_users(decode_configuration(backup.meta.configuration).access)
        objects = count_backup_objects(backup)
        self.contents = BackupContents(keys, instances, objects, len(leases), len(users), own)
        self.read_bytes = 0

    def __iter__(self) -> Iterator[list[Any]]:
        """Yield lists of rows. Locked rows come last, after the prepared transactions have committed or aborted."""
        for group, intents in self._intents.items():
            machine, locked = shard_machine(store=(store := CountingStore())), list[Row]()
            for _ in machine.restore_in_steps(self._pieces(group)):
                free: list[Row] = []
                for row in store.rows:
                    is_locked = intents.prepared and intents.holder(LockSet(Footprint(written=(row[0],))))
                    (locked if is_locked else free).append(row)
                yield free
            for row in locked:
                store.put(row[0], row[1:])
            outcomes = tuple((each, each in self._committed) for each in intents.prepared)
            finish(shard_state_of(machine).handlers[Resolve](Resolve(outcomes)))
            yield [(key, *item) for key, item in store.items()]

    def _pieces(self, group: GroupId) -> Iterator[bytes]:
        """Yield the pieces of a group, and count their bytes."""
        for piece in self._backup.pieces(group):
            self.read_bytes += len(piece)
            yield piece


def count_backup_objects(backup: BackupReader) -> int:
    """Return the number of CRDT objects in a backup. Raises CorruptRecord."""
    if not backup.head.has_objects:
        return 0
    from aegis_replication._core.objects.export import count_objects
    from aegis_replication._core.objects.records import Piece

    return count_objects(map(msgspec.msgpack.Decoder(Piece).decode, islice(backup.pieces(OWN_GROUP), 1, None)))
