"""One seed with transactions over shards: a sharded run with tellers beside its clients, and its last checks."""

from typing import Final

from aegis_replication.errors import InvariantBroken, Unavailable
from aegis_replication.simulation.checkers.transactions import Ledger
from aegis_replication.simulation.shards import transaction_clients, upgrades
from aegis_replication.simulation.shards.cluster import ShardSubject
from aegis_replication.simulation.shards.play import ShardedPlay
from aegis_replication.simulation.shards.transaction_clients import Teller, check_sum

TRANSACTIONS_COUNTED: Final = (*transaction_clients.COUNTED, *upgrades.COUNTED)
"""The kinds of faults that only runs with transactions count."""

SHARDS: Final = 3
"""How many shards a run with transactions has, unless told otherwise."""

_TELLERS: Final = 3
_SETTLED_WITHIN_MS: Final = 6_000.0
"""After healing, for the longest patience of a teller, the grace, and some looks of the leaders."""


class TransactionPlay(ShardedPlay):
    """A ShardedPlay in which transactions run beside the faults, the moves and the plain requests."""

    __slots__ = ("_tellers", "ledger")

    def __init__(self, seed: int, shards: int) -> None:
        self.ledger = Ledger()
        super().__init__(seed, shards, ShardSubject(self.ledger, _TELLERS))
        cluster, first = self.cluster, self.plan.clients + 1
        for client in cluster.clients.values():
            client.pause_ms *= 4  # the time of a run goes to the tellers
        self._tellers = [Teller(first + each, cluster, self.ledger, cluster.period_ms) for each in range(_TELLERS)]
        cluster.clients.update({teller.index: teller for teller in self._tellers})
        self.faults.split_keys += self._tellers[0].accounts

    def to_the_end(self) -> None:
        """Play the run. Some runs begin with a rolling upgrade."""
        random = self.cluster.clock.random("upgrade")
        if random.random() < 0.15:
            for teller in self._tellers:
                teller.begin()
            upgrades.upgrade_node_by_node(self.cluster, random)
        super().to_the_end()

    def _heal(self) -> None:
        """Let the cluster come to rest. Then its leaders must settle everything, and no money may be missing."""
        super()._heal()
        cluster, shards = self.cluster, self.ledger.shards
        try:
            cluster.wait_until(lambda: not any(each.script for each in self._tellers), "end", within_ms=30_000.0)
            cluster.wait_until(lambda: not self._count_unsettled(), "settling", within_ms=_SETTLED_WITHIN_MS)
        except Unavailable:
            raise InvariantBroken("liveness", f"{self._count_unsettled()} locks and records stay unsettled") from None
        cluster.recover()
        if any(shard.items != shard.serial[-1] for shard in shards):
            raise InvariantBroken("strictly serializable", "a shard ends in another state than the serial order")
        check_sum({key: item for shard in shards for key, item in shard.items.items()}, "the end")

    def _count_unsettled(self) -> int:
        """Return how many prepared transactions and records the members hold. A removed node stays as it was."""
        hosts = [self.cluster.hosts[node] for node in self.cluster.members.members]
        replicas = [each for host in hosts if host.is_up for each in host.engine.replicas.values()]
        held = [each.waits.intents for each in replicas if each.waits is not None]
        return sum(len(each.prepared) + len(each.records) for each in held)
