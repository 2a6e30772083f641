"""The scenario "transactions": a sharded run with additional clients that transfer money across shards."""

from typing import Any, Final

from aegis_replication.errors import InvariantBroken, Unavailable
from aegis_replication.simulation.checkers.transactions import ShardModel, TransactionLedger
from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.shards import transaction_clients, upgrades
from aegis_replication.simulation.shards.cluster import ShardSubject
from aegis_replication.simulation.shards.scenario import ShardedRun
from aegis_replication.simulation.shards.transaction_clients import BankClient, check_sum

_BANK_CLIENT_COUNT: Final = 3
_RESOLVE_TIMEOUT_MS: Final = 6_000.0
"""Covers the longest transaction timeout, the grace period, and several of the leaders' scans."""


class TransactionRun(ShardedRun):
    """A ShardedRun in which transactions run beside the faults, the moves and the plain requests."""

    counted = (*ShardedRun.counted, *transaction_clients.FAULT_COUNTERS, *upgrades.FAULT_COUNTERS)
    teller, model = BankClient, ShardModel
    more_sessions = _BANK_CLIENT_COUNT
    upgrade_chance = 0.15  # of beginning with a program that knows no two-phase commit

    def __init__(self, seed: int, options: Options) -> None:
        self.ledger = TransactionLedger(self.model)
        super().__init__(seed, options, ShardSubject(self.ledger, self.more_sessions))
        cluster, first = self.cluster, self.plan.clients + 1
        for client in cluster.clients.values():
            client.pause_ms *= 4  # the time of a run goes to the tellers
        self._bank_clients = [
            self.teller(first + each, cluster, self.ledger, cluster.period_ms) for each in range(_BANK_CLIENT_COUNT)
        ]
        cluster.clients.update({teller.index: teller for teller in self._bank_clients})
        self.faults.split_keys += self._bank_clients[0].accounts

    def start(self) -> None:
        """Start the clients. Some runs begin with a rolling upgrade."""
        random = self.cluster.clock.random("upgrade")
        if random.random() < self.upgrade_chance:
            for teller in self._bank_clients:
                teller.begin()
            upgrades.upgrade_node_by_node(self.cluster, random)
        super().start()

    def heal(self) -> None:
        """Heal the cluster, and wait until the leaders have resolved all transactions."""
        super().heal()
        self.wait_resolved()

    def wait_resolved(self) -> None:
        """Wait until the tellers have ended, and no lock or record is left."""
        cluster = self.cluster
        try:
            cluster.wait_until(lambda: not any(each.script for each in self._bank_clients), "end", within_ms=30_000.0)
            cluster.wait_until(lambda: not self._count_unresolved(), "resolution", within_ms=_RESOLVE_TIMEOUT_MS)
        except Unavailable:
            raise InvariantBroken("liveness", f"{self._count_unresolved()} locks and records stay unresolved") from None
        cluster.recover()

    def check(self) -> None:
        """Also check that the final state matches the serial order, and that no money is missing."""
        shards = self.ledger.shards
        if any(shard.items != shard.serial_states[-1] for shard in shards):
            raise InvariantBroken("strictly serializable", "a shard ends in another state than the serial order")
        check_sum({key: item for shard in shards for key, item in shard.items.items()}, "the end")
        super().check()

    def report_fields(self) -> dict[str, Any]:
        """Add the number of committed transactions."""
        return super().report_fields() | {"transactions": len(self.ledger.committed)}

    def _count_unresolved(self) -> int:
        """Return how many prepared transactions and records the members hold. A removed node stays as it was."""
        hosts = [self.cluster.hosts[node] for node in self.cluster.members.members]
        replicas = [each for host in hosts if host.is_up for each in host.engine.replicas.values()]
        held = [each.key_services.waits.intents for each in replicas if each.key_services and each.key_services.waits]
        return sum(len(each.prepared) + len(each.records) for each in held)
