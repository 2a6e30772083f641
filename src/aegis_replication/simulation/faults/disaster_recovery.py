"""Fault: the permanent loss of a majority. Also the checks of the revision lift after a recovery or a restore."""

from random import Random

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.consensus.changes import AddLearner
from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._server.offline import recovering
from aegis_replication.errors import ChangeRefused, InvariantBroken
from aegis_replication.log import LogWrite, RecoveredGroup
from aegis_replication.simulation.checkers.model import KeyValueModel
from aegis_replication.simulation.clock import WALL_EPOCH_MS
from aegis_replication.simulation.cluster import GROUP, Cluster
from aegis_replication.simulation.disk import ROOT, PowerCut
from aegis_replication.simulation.subject import Workload
from aegis_replication.storage.directory import read_identity
from aegis_replication.storage.inspection import Inspection

FAULT_COUNTERS = ("majority_lost", "lift_interrupted")

_DATA_DIRECTORY = f"{ROOT}/data"


def lose_majority(cluster: Cluster, workload: Workload, random: Random) -> None:
    """Cut all power, retire all nodes but one voter, and recover that node as the only voter.

    All replicas have caught up before, so the survivor must hold every acknowledged write. Raises InvariantBroken.
    """
    leader = cluster.leader()
    configuration = cluster.hosts[leader].replica(GROUP).raft.configuration
    if len(configuration.voters) < 2 or configuration.is_joint:
        return
    survivor = random.choice(configuration.voters)
    cluster.run(cluster.network.weather.straggle_max_ms)  # abandoned requests may still arrive and take effect
    before = [cluster.ask(asked) for asked in workload.read_all()]
    cluster.faults["majority_lost"] += 1
    for name in cluster.nodes:
        if name == survivor:
            cluster.crash(name, losing="unsynced")
        else:
            cluster.retire(name)
    issued = highest_version(cluster) + 1  # the survivor can't know that the lost voters took no further write
    cluster.upgrade_all()
    _recover_survivor(cluster, survivor, random)
    start_with_power_cuts(cluster, survivor)
    cluster.wait_until(lambda: _leads_alone(cluster, survivor), "survivor that leads alone")
    _check_survivor_state(cluster, survivor, before, workload)
    check_next_version(cluster, issued)
    _check_new_voter_joins(cluster, survivor)


def _check_new_voter_joins(cluster: Cluster, survivor: NodeId) -> None:
    """Check that a new node becomes a voter, although much of the log predates the recovery."""
    host = cluster.add_node()
    cluster.administer(AddLearner(host.node, host.peer_info.peer_address, promote=True))
    cluster.run(5.0)
    host.crash("some")
    cluster.recover()
    voters = _configuration(cluster, survivor).voters
    if host.node not in voters:
        raise InvariantBroken("liveness", f"{host.node} joins {survivor}, recovered alone, and the voters are {voters}")


def _recover_survivor(cluster: Cluster, survivor: NodeId, random: Random) -> None:
    """Do what `aegis cluster recover --unsafe` does, retrying after each injected power cut."""
    # Check that the power cut preserved all flushed data. After that, only the tool writes.
    cluster.watch.on_recovered(cluster.hosts[survivor], _read_groups_from_disk(cluster, survivor))
    host, now_ms = cluster.hosts[survivor], WALL_EPOCH_MS + int(cluster.clock.now_ms)
    segment_bytes = cluster.segment_bytes
    for attempt in range(4):
        host.disk.cut_at = host.disk.calls + random.randint(1, 12) if attempt < 3 else 0
        try:
            recovering.recover_as_sole_voter(
                _DATA_DIRECTORY, now_ms=now_ms, random=random, files=host.disk, segment_bytes=segment_bytes
            )
            break
        except PowerCut:
            cluster.trace.note(survivor, "loses its power while it is recovered")
            host.disk.cut_power("some")
        except ChangeRefused:
            break  # the recovery completed before the power cut
    host.disk.cut_power("unsynced")
    identity = read_identity(host.disk, _DATA_DIRECTORY)
    assert identity is not None, f"{survivor} has lost its identity"
    host.incarnation = identity.incarnation
    # From now on the disk must also hold the entry and the term that the recovery wrote.
    found = _read_groups_from_disk(cluster, survivor)[GROUP]
    shadow = cluster.watch.durability.model_of(survivor, GROUP)
    shadow.write(LogWrite(GROUP, 1, hard_state=found.hard_state, entries=tuple(found.entries[-1:])))
    shadow.settle(1)


def _read_groups_from_disk(cluster: Cluster, survivor: NodeId) -> dict[GroupId, RecoveredGroup]:
    with Inspection(_DATA_DIRECTORY, files=cluster.hosts[survivor].disk) as inspection:
        return inspection.groups()


def _leads_alone(cluster: Cluster, survivor: NodeId) -> bool:
    host = cluster.hosts[survivor]
    return host.is_up and host.replica(GROUP).raft.is_leader and _configuration(cluster, survivor).voters == (survivor,)


def _configuration(cluster: Cluster, node: NodeId) -> Configuration:
    return cluster.hosts[node].replica(GROUP).raft.configuration


def _check_survivor_state(cluster: Cluster, survivor: NodeId, before: list[object], workload: Workload) -> None:
    after = [cluster.ask(asked) for asked in workload.read_all()]
    if after != before:
        raise InvariantBroken(
            "a survivor knows what it knew", f"{survivor}, made the only voter, answers {after!r}, before {before!r}"
        )
    told = [each.what for each in _configuration(cluster, survivor).interventions]
    if told[-1:] != ["recovered"]:
        raise InvariantBroken("an intervention is never forgotten", f"{survivor} leads alone and tells of {told}")


def highest_version(cluster: Cluster) -> int:
    """Return the highest version that the cluster has issued; 0 if its machine has no versions."""
    model = cluster.watch.machines[GROUP].model
    return model.revision if isinstance(model, KeyValueModel) else 0


def start_with_power_cuts(cluster: Cluster, node: NodeId) -> None:
    """Start a restored or recovered node, and cut its power up to twice, just before or after it appends the lift."""
    random, host = cluster.clock.random("lift"), cluster.hosts[node]
    cluster.start(node)
    for _ in range(random.randint(0, 2)):
        for _ in range(random.choice((2, 200))):
            if host.is_up and host.replica(GROUP).raft.configuration.needs_lift:
                cluster.step()
        cluster.crash(node, losing="some")
        cluster.faults["lift_interrupted"] += 1
        cluster.start(node)


def check_next_version(cluster: Cluster, issued: int) -> None:
    """Write a key, and raise InvariantBroken unless its version is above `issued`."""
    if isinstance(cluster.watch.machines[GROUP].model, KeyValueModel):
        version = cluster.put("after the lift", "")
        if version <= issued:
            raise InvariantBroken(
                "no version is issued twice", f"a write gets version {version}; lost writes had those up to {issued}"
            )
