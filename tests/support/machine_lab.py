"""A key-value machine that takes one command per entry, at a time and in an entry format that the test sets."""

from random import Random
from typing import Any

import msgspec

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.replica.checkpoints import install_store
from aegis_replication._core.transactions.commands import transaction_id
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.log import FORMAT_EFFECTS, Kind, make_entry
from aegis_replication.simulation.store_engine import SimulatedEngine
from aegis_replication.state_machine.coordination import Changes, Track
from aegis_replication.state_machine.sessions import SessionMachine
from aegis_replication.storage._disk_store.disk_store import DiskStore
from aegis_replication.storage._disk_store.table_space import TableSpace

FIRST, SECOND = (transaction_id(3, bytes(16), sequence) for sequence in (1, 2))
STORES = ("memory", "disk")


class MachineLab:
    """A tracked machine, of a shard or of a cluster without shards."""

    def __init__(self, store: str = "memory", *, is_shard: bool = True) -> None:
        self.machine: Any = shard_machine() if is_shard else SessionMachine(KeyValueMachine())
        self.state: Any = self.machine.inner
        if store == "disk":
            space = TableSpace(SimulatedEngine(), Random(0))
            install_store(self.machine, 1, lambda group: DiskStore(space, group, batch_bytes=300))
        self.now_ms, self.format = 10_000, FORMAT_EFFECTS
        self.do(Track(77))

    def entry(self, *commands: Any) -> Any:
        """Return an entry with `commands`."""
        payload = msgspec.msgpack.encode([(b"", 0, 0, command) for command in commands])
        stamp = self.now_ms << 16
        return make_entry(2, 1, 1, Kind.COMMANDS, payload, count=len(commands), stamp=stamp, format=self.format)

    def do(self, *commands: Any) -> Any:
        """Apply `commands` in one entry, and return the last result."""
        return self.machine.apply(self.entry(*commands))[-1]

    def items(self) -> dict[bytes, Any]:
        """Return the stored items."""
        return dict(self.state.store.items())

    def changes(self, after: int) -> list[tuple[bytes, int]]:
        """Return the key and the cause of each change after a revision, as a watch gets them."""
        page = self.machine.query(msgspec.msgpack.encode(Changes(b"", None, after + 1)))
        return [(row[2], row[5]) for row in page.changes]
