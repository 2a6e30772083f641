"""The scenario "indexes": a sharded run in which a secondary index is built, bypassed, repaired and sealed."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from aegis_replication._core.protocol import wire
from aegis_replication._keys.indexes.marks import UNSEALED_MS
from aegis_replication.errors import InvariantBroken, Unavailable
from aegis_replication.shard.reports import Settle
from aegis_replication.simulation.checkers.indexes import INDEX, STATUS_KEYS, IndexModel, serial_items
from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.shards import index_clients
from aegis_replication.simulation.shards.cluster import ShardedCluster
from aegis_replication.simulation.shards.index_clients import RECORD_KEYS, IndexClient
from aegis_replication.simulation.shards.transaction_clients import Script
from aegis_replication.simulation.shards.transactions import TransactionRun
from aegis_replication.state_machine.index_commands import has_seal

_DELAY_MAX_MS: Final = 1.5 * UNSEALED_MS  # so that an announcement can arrive after the next seal
_PROGRESS_TIMEOUT_MS: Final = 5.0 * UNSEALED_MS


class IndexCluster(ShardedCluster):
    """A ShardedCluster whose network loses, delays and repeats announcements more often than other packets."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self.announcement_fault_rate = 0.0
        super().__init__(*arguments, **options)
        self._announcement_random = self.clock.random("announcements")

    def _send(self, source: str, target: str, packet: bytes) -> None:
        """Send a packet. If it is an announcement, it may meet a fault."""
        random, rate = self._announcement_random, self.announcement_fault_rate
        if rate and _is_announcement(source, target, packet) and random.random() < rate:
            kind = random.choice(("announcement_lost", "announcement_delayed", "announcement_repeated"))
            self.faults[kind] += 1
            if kind != "announcement_lost":
                self.clock.after(random.random() * _DELAY_MAX_MS, super()._send, source, target, packet)
            if kind != "announcement_repeated":
                return
        super()._send(source, target, packet)


class IndexRun(TransactionRun):
    """A TransactionRun with IndexClients. Splits also fall between the records, and between the status keys."""

    counted = (
        *(kind for kind in TransactionRun.counted if kind != "node_upgraded"),
        *index_clients.FAULT_COUNTERS,
        *("announcement_lost", "announcement_delayed", "announcement_repeated"),
    )
    cluster_type, teller, model = IndexCluster, IndexClient, IndexModel
    cluster: IndexCluster
    upgrade_chance = 0.0

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options)
        self.faults.split_keys = [*RECORD_KEYS, *STATUS_KEYS]

    def start(self) -> None:
        """Start the clients, and give them time for a first seal, which is slow to reach amid faults."""
        super().start()
        with suppress(Unavailable):
            self.cluster.wait_until(self._is_sealed, "seal", within_ms=6.0 * self.cluster.period_ms)

    def inject_faults(self) -> None:
        """Run all faults, including those of announcements."""
        self.cluster.announcement_fault_rate = self.cluster.clock.random("indexes").choice((0.1, 0.3, 0.6))
        super().inject_faults()
        self.cluster.announcement_fault_rate = 0.0

    def heal(self) -> None:
        """Heal the cluster, and check that the index can be sealed, and that a bypassing write is then accepted."""
        super().heal()
        client, counts = self._bank_clients[0], self.cluster.faults
        assert isinstance(client, IndexClient), f"{client.name} is a {type(client).__name__}"
        self._repeat(client, client.build, self._is_sealed, "the index can't be sealed")
        before = counts["index_bypassed"]
        self._repeat(client, client.bypass, lambda: counts["index_bypassed"] > before, "bypassing writes are refused")
        self._repeat(client, client.build, self._is_sealed, "the index can't be sealed again")
        self.wait_resolved()

    def _repeat(self, client: IndexClient, work: Callable[[], Script], is_done: Callable[[], bool], what: str) -> None:
        """Have `client` do `work` until `is_done()`. Raises InvariantBroken if that takes too long."""
        cluster = self.cluster
        until_ms = cluster.clock.now_ms + _PROGRESS_TIMEOUT_MS
        while client.script or not is_done():
            if cluster.clock.now_ms > until_ms:
                raise InvariantBroken("liveness", f"{what} within {_PROGRESS_TIMEOUT_MS:.0f} ms")
            if client.script is None:
                client.map = cluster.shards
                client.run_without_faults(work())
            cluster.run(cluster.period_ms)

    def _is_sealed(self) -> bool:
        """Return whether all status keys have a seal."""
        items = serial_items(self.ledger)
        return all(key in items and has_seal(items[key][0]) for key in STATUS_KEYS)


def _is_announcement(source: str, target: str, packet: bytes) -> bool:
    """Return whether a packet between two sites is a Settle that names the index."""
    if INDEX[0] not in packet or source.startswith("#") or target.startswith("#"):
        return False
    return isinstance(wire.decode_message(packet[4], packet[5:])[1], Settle)
