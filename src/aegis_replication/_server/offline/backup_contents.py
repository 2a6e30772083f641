"""Counts what a backup holds, without loading its keys into memory."""

from collections.abc import Iterable, Iterator
from itertools import chain, islice

import msgspec

from aegis_replication._base.ids import OWN_GROUP
from aegis_replication._core.auth.rules import list_users
from aegis_replication._core.consensus.configuration import decode_configuration
from aegis_replication._core.sharding.catalog_machine import shard_machine
from aegis_replication.state_machine.key_value import key_value_of
from aegis_replication.state_machine.memory_store import MemoryStore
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

    def __str__(self) -> str:
        counts = msgspec.structs.asdict(self).items()
        return ", ".join(f"{count:,} {name[:-1] if count == 1 else name}" for name, count in counts)


class CountingStore(MemoryStore):
    """A store that counts the rows of the snapshots restored into it, and keeps none."""

    row_count = 0

    def restore(self, pieces: Iterable[list[Row]]) -> Iterator[None]:
        """Count the rows."""
        self.row_count += sum(map(len, pieces))
        yield


def read_contents(backup: BackupReader) -> BackupContents:
    """Read all parts of a backup and count their items. Raises CorruptRecord or IncompatibleVersion."""
    store, instances, leases = CountingStore(), 0, set[int]()
    for group in backup.shards or [backup.head.group]:
        machine, pieces = shard_machine(store=store), backup.pieces(group)  # also reads unsharded snapshots
        state, first = key_value_of(machine), next(pieces, b"")
        if state is None or machine_of(first)[0] != state.kind:
            instances += 1
            continue
        machine.restore(chain((first,), pieces))
        instances += sum(state.instances.counts().values())
        if state.tracked is not None:  # a lease may be known to several shards
            leases.update(lease.id for lease in state.tracked.leases.snapshot())
    users = list_users(decode_configuration(backup.meta.configuration).access)
    return BackupContents(store.row_count, instances, count_backup_objects(backup), len(leases), len(users))


def count_backup_objects(backup: BackupReader) -> int:
    """Return the number of CRDT objects in a backup. Raises CorruptRecord."""
    if not backup.head.has_objects:
        return 0
    from aegis_replication._core.objects.export import count_objects
    from aegis_replication._core.objects.records import Piece

    return count_objects(map(msgspec.msgpack.Decoder(Piece).decode, islice(backup.pieces(OWN_GROUP), 1, None)))
