"""A client that checks how a sole node counts the time in which it was stopped."""

from functools import partial
from typing import Final

from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.coordination.client import CoordinatingClient
from aegis_replication.simulation.shards.transaction_clients import Script
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.coordination import Grant, Revoke, Select
from aegis_replication.state_machine.message import Message

FAULT_COUNTERS: Final = ("sole_node_stopped",)

_PREFIX: Final = b"downtime/"
_SHORT_KEY, _LONG_KEY = _PREFIX + b"short", _PREFIX + b"long"
_LEASES: Final = {_SHORT_KEY: Grant(1, 2_000), _LONG_KEY: Grant(2, 40_000)}
_STOP_MS: Final = 1_300.0  # only two stops together outlast the short lease
_CLOCK_STEPS_MS: Final = (-60_000.0, 0.0, 60_000.0)


class DowntimeWitness(CoordinatingClient):
    """Takes a short and a long lease, stops the node twice while its wall clock is set, and reads the leases' keys."""

    def _next_script(self) -> Script:
        """Run the experiment once. Raises InvariantBroken unless exactly the short lease has ended."""
        cluster, random = self._cluster, self._random
        (host,) = [each for each in cluster.hosts.values() if each.groups.downtime.is_sole and each.is_up]
        for key, grant in _LEASES.items():
            yield from self._insist(grant)
            yield from self._insist(commands.Store(key, b"", grant.id))
        keys: list[bytes] = []
        for _ in range(2):
            cluster.faults["sole_node_stopped"] += 1
            cluster.clock.after(0.0, partial(random.choice((cluster.crash, cluster.stop)), host.node))
            yield _STOP_MS
            host.settings.wall_skew_ms += random.choice(_CLOCK_STEPS_MS)
            cluster.revive()
            found = yield from self._insist(Select(_PREFIX, commands.prefix_end(_PREFIX)))
            keys = [key for key, _ in found.items]
        if keys != [_LONG_KEY]:
            raise InvariantBroken("a sole node counts its downtime", f"the first read after it finds the keys {keys}")
        yield from self._insist(Revoke(_LEASES[_LONG_KEY].id))
        self.stopped = True

    def _insist(self, request: Message) -> Script:
        """Send `request` until it is answered, and return its result."""
        shard = self._ranges.shard_for_key(_PREFIX)
        while shard not in (answers := (yield from self._ask_each({shard: request}))):
            yield 1.0
        return answers[shard]
