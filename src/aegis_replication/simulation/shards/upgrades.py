"""A rolling upgrade from a program whose shards know no two-phase commit, while tellers already ask for it."""

from collections.abc import Callable
from random import Random
from typing import Any, Final

import msgspec

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.sharding.catalog_machine import shard_machine
from aegis_replication.errors import InvalidCommand, InvariantBroken
from aegis_replication.log import Entry
from aegis_replication.simulation.checkers.machines import CheckedMachine
from aegis_replication.simulation.shards.cluster import ShardedCluster
from aegis_replication.state_machine._user.member_programs import describe_commands
from aegis_replication.state_machine.base import Machine, Steps
from aegis_replication.state_machine.commands import Command
from aegis_replication.state_machine.key_value import KeyValueMachine
from aegis_replication.state_machine.sessions import SessionMachine

FAULT_COUNTERS: Final = ("node_upgraded",)

_PLAIN_COMMANDS_DECODER: Final = msgspec.msgpack.Decoder(list[tuple[bytes, int, int, Command | None]])


class _OlderMachine(CheckedMachine):
    """The machine of a shard in a program that reads only plain commands."""

    def check(self, command: bytes) -> Any:
        """Return a command decoded. Raises InvalidCommand for a command of two-phase commit."""
        if not _has_only_plain_commands(self.join([command])):
            raise InvalidCommand(f"{self._node} doesn't know this command")
        return super().check(command)

    def apply_in_steps(self, entry: Entry) -> Steps:
        """Apply an entry. Raises InvariantBroken if the entry holds a command of two-phase commit."""
        if not _has_only_plain_commands(entry.payload):
            raise InvariantBroken("all members read the log", f"the program of {self._node} can't read {entry.id}")
        return super().apply_in_steps(entry)


def _has_only_plain_commands(payload: bytes | memoryview) -> bool:
    """Return whether an entry's payload holds only plain commands."""
    try:
        _PLAIN_COMMANDS_DECODER.decode(payload)
    except msgspec.ValidationError:
        return False
    return True


def upgrade_node_by_node(cluster: ShardedCluster, random: Random) -> None:
    """Restart a new cluster with the older program, and then one node after the other with the present one."""

    def make_older_machine(node: NodeId, group: GroupId) -> Machine:
        new = cluster.watch.make_machine(node, group)
        return _OlderMachine(new.inner, node, cluster.watch.machines[group]) if isinstance(new, CheckedMachine) else new

    def restart(node: NodeId, make_machine: Callable[[NodeId, GroupId], Machine], commands: bytes) -> None:
        cluster.stop(node)
        cluster.hosts[node].settings.make_machine, cluster.hosts[node].commands = make_machine, commands
        cluster.start(node)

    cluster.commands = describe_commands(shard_machine())
    for node in cluster.nodes:
        restart(node, make_older_machine, describe_commands(SessionMachine(KeyValueMachine())))
    for node in random.sample(cluster.nodes, len(cluster.nodes)):
        cluster.run(random.uniform(2.0, 5.0) * cluster.period_ms)
        restart(node, cluster.watch.make_machine, cluster.commands)
        cluster.faults["node_upgraded"] += 1
