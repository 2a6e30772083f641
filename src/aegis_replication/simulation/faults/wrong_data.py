"""Faults in which a node runs on the wrong data: none, an older copy, another cluster's, or an altered state."""

from collections.abc import Callable
from typing import Final

from aegis_replication._base.ids import NodeId
from aegis_replication._core.consensus.changes import AddLearner, Remove
from aegis_replication._core.protocol.admin import ChooseCopy
from aegis_replication.errors import InvariantBroken, Unavailable
from aegis_replication.log.stored import Verdict
from aegis_replication.simulation.checkers.altered_states import RIGHT
from aegis_replication.simulation.cluster import GROUP, Cluster
from aegis_replication.simulation.faults.injector import Injector
from aegis_replication.simulation.host import Host, describe_hosts, running

FAULT_COUNTERS: Final = ("majority_unmounted", "unmounted_alone", "foreign_data", "older_copy", "state_altered")
COMPARE_INTERVAL_MS: Final = 100.0
_CHOICE_INTERVAL_MS: Final = 1_500.0
_REPAIR_MS: Final = 20_000.0


class MountFaults(Injector):
    """Starts a majority, or one node without a peer list, on empty directories, and later on their own again."""

    def begin(self) -> None:
        """Schedule the fault for some time after the bootstrap."""
        is_alone = self._cluster.clock.random("unmounted alone").random() < 0.5
        fault = self._unmount_one if is_alone else self._unmount
        self._cluster.clock.after(self._random.uniform(500.0, 2000.0), self._inject_after_bootstrap, fault)

    def _inject_after_bootstrap(self, fault: Callable[[], None]) -> None:
        """Call `fault` once every node knows the data directories of all nodes.

        Before that, the cluster would accept the empty directory as the node's own, and then refuse the original.
        """
        hosts = self._cluster.hosts
        directories = {node: host.incarnation for node, host in hosts.items()}
        if all(host.replica(GROUP).raft.configurations.oldest.incarnations == directories for host in hosts.values()):
            fault()
        else:
            self._cluster.clock.after(50.0, self._inject_after_bootstrap, fault)

    def _unmount_one(self) -> None:
        """Start an empty node without a peer list, and pause the others for part of its listening period."""
        cluster, random = self._cluster, self._random
        victim = random.choice(cluster.nodes)
        others = [name for name in cluster.nodes if name != victim]
        host = cluster.hosts[victim]
        listening_ms = 4.0 * host.settings.config.election_timeout_max_ms
        mount_own = self._mount_empty(victim)
        cluster.faults["unmounted_alone"] += 1
        for name in others:
            cluster.pause(name)
            cluster.clock.after(random.uniform(0.0, 0.5 * listening_ms), cluster.resume, name)
        host.listening_ms = listening_ms
        self._start_if_down(victim)
        host.listening_ms = 0.0  # its next start is as usual
        cluster.clock.after(2.0 * listening_ms, self._remount_originals, [victim], [mount_own])

    def _unmount(self) -> None:
        cluster, names = self._cluster, self._cluster.nodes
        victims = self._random.sample(names, len(names) // 2 + 1)
        mounts = [self._mount_empty(name) for name in victims]
        cluster.faults["majority_unmounted"] += 1
        for name in victims:
            cluster.clock.after(self._random.uniform(0.0, 100.0), self._start_if_down, name)
        timeout_ms = cluster.hosts[names[0]].settings.config.election_timeout_max_ms
        cluster.clock.after(100.0 + 4.0 * timeout_ms, self._remount_originals, victims, mounts)

    def _mount_empty(self, node: NodeId) -> Callable[[], None]:
        """Replace the disk of `node` with an empty one. Return a function that remounts the original."""
        cluster = self._cluster
        host = cluster.hosts[node]
        disk, incarnation = host.disk, host.incarnation
        cluster.crash(node, losing="nothing")
        put_back = cluster.watch.on_disk_unmounted(node)
        cluster.wipe(node)

        def mount_own() -> None:
            cluster.crash(node, losing="nothing")
            put_back()
            host.renew(disk, incarnation)

        return mount_own

    def _remount_originals(self, victims: list[NodeId], mounts: list[Callable[[], None]]) -> None:
        for mount_own in mounts:
            mount_own()
        for node in victims:
            self._start_if_down(node)


class DiskRollbacks(Injector):
    """Copies a follower's disk, and puts the copy in its place later, as when a machine image is restored."""

    _saved_copy: tuple[NodeId, Callable[[], None]] | None = None

    def inject_older_copy(self) -> None:
        """Copy a follower's disk or, if a copy exists, roll the follower back to it."""
        if self._saved_copy is None:
            self._copy_follower_disk()
        else:
            node, put_back = self._saved_copy
            self._saved_copy = None
            if not self._cluster.hosts[node].leads:
                put_back()

    def _copy_follower_disk(self) -> None:
        cluster = self._cluster
        followers = [host for host in cluster.hosts.values() if host.is_up and not host.leads and not host.disk.own]
        if not followers:
            return
        host = self._random.choice(followers)
        self._saved_copy = host.node, copy_disk(cluster, host.node)


def copy_disk(cluster: Cluster, node: NodeId) -> Callable[[], None]:
    """Stop `node`, copy its disk, and start it again. Return a function that restarts it on that copy."""
    host = cluster.hosts[node]
    cluster.stop(node)
    copy = host.disk.copy()
    cluster.start(node)
    remember = cluster.watch.on_disk_copied(node)

    def put_back() -> None:
        cluster.crash(node, losing="nothing")
        cluster.faults["older_copy"] += 1
        remember()
        host.renew(copy, host.incarnation)
        cluster.start(node)

    return put_back


class ForeignData(Injector):
    """Adds a node with another cluster's entries of the same terms and indexes, and later wipes and re-adds it."""

    def begin(self) -> None:
        """Schedule the fault for after the bootstrap, which would otherwise wait for the new node."""
        cluster = self._cluster
        has_begun = all(host.groups.origin for host in cluster.hosts.values())
        cluster.clock.after(self._random.uniform(10.0, 200.0), self._add_foreign_node if has_begun else self.begin)

    def _add_foreign_node(self) -> None:
        """Add a node from another three-node cluster, whose other two nodes share names with nodes here."""
        cluster = self._cluster
        namesakes = cluster.nodes[:2]
        host = cluster.add_node()
        config = host.settings.config
        other = Cluster(
            [host.node, *namesakes],
            seed=self._random.getrandbits(32),
            config=config,
            segment_bytes=cluster.segment_bytes,
        )
        other.wait_until(lambda: all(each.groups.origin for each in other.hosts.values()), "cluster that knows itself")
        # Until its cluster id is durable, a directory can't be recognized as foreign.
        other.wait_until(lambda: other.hosts[host.node].replica(GROUP).raft._state.is_term_durable, "stored cluster id")
        other.crash(host.node, losing="unsynced")
        cluster.wipe(host.node)
        cluster.watch.on_foreign_disk(host.node, other.watch)
        host.renew(other.hosts[host.node].disk, other.hosts[host.node].incarnation)
        cluster.start(host.node)
        self._request_join(host)
        cluster.clock.after(6.0 * config.election_timeout_max_ms, self._remove_then_wipe, host)

    def _request_join(self, host: Host) -> None:
        self._request(AddLearner(host.node, host.peer_info.peer_address, promote=True), must=True)

    def _remove_then_wipe(self, host: Host) -> None:
        self._request(Remove(host.node), lambda *_: self._wipe_and_rejoin(host), must=True)

    def _wipe_and_rejoin(self, host: Host) -> None:
        cluster = self._cluster
        cluster.wipe(host.node)
        cluster.start(host.node)
        self._request_join(host)
        cluster.faults["foreign_data"] += 1


class StateCorruption(Injector):
    """Alters the state of one member, of so many that no majority agrees, or of a majority in the same way.

    The group must repair itself. Its operator only chooses a copy where the manual asks for that.
    """

    def begin(self) -> Callable[[], None]:
        """Schedule the fault, in some runs with a learner. Return the function that waits for the repair."""
        cluster = self._cluster
        self._checker = cluster.watch.expect_altered_states(GROUP)
        if self._random.random() < 0.25:
            cluster.clock.after(self._random.uniform(10.0, 200.0), self._add_learner)
        self._later(self._random.uniform(400.0, 2_000.0), self._alter_states)
        cluster.clock.after(_CHOICE_INTERVAL_MS, self._choose_if_needed)
        return self._wait_repaired

    def _add_learner(self) -> None:
        cluster = self._cluster
        if all(host.groups.origin for host in cluster.hosts.values()):
            host = cluster.add_node()
            self._request(AddLearner(host.node, host.peer_info.peer_address), must=True)
        else:  # the bootstrap would wait for the new node
            self._later(50.0, self._add_learner)

    def _alter_states(self) -> None:
        cluster, random = self._cluster, self._random
        usable = [host.node for host in running(cluster.hosts) if host.replica(GROUP).commands.status.is_usable]
        size, chance = len(cluster.nodes), random.random()
        is_alike = chance < 0.15 and size > 2
        count = size // 2 + 1 if is_alike else (size + 1) // 2 if chance < 0.5 else 1
        usable = [node for node in usable if cluster.hosts[node].replica(GROUP).applied]
        if len(usable) < count:
            self._later(50.0, self._alter_states)
            return
        victims = random.sample(usable, count)
        for node in victims:
            cluster.alter_state(node, like=victims[0] if is_alike else None)
            cluster.faults["state_altered"] += 1

    def _choose_if_needed(self) -> None:
        """Choose a right copy if no majority agrees, a fetched state is outvoted too, or the chosen node follows."""
        cluster, checker = self._cluster, self._checker
        cluster.clock.after(_CHOICE_INTERVAL_MS, self._choose_if_needed)
        if not self._is_operator_idle or (leader := cluster.current_leader(GROUP)) is None:
            return
        replica = cluster.hosts[leader].replica(GROUP)
        members, verdicts = replica.raft.configuration.members, [*map(_verdict, running(cluster.hosts))]
        has_fetched_in_vain = checker.has_spread and any(each and each.is_replaced for each in verdicts)
        is_disputed = replica.comparison.differing and len({*checker.marks.values()}) > 1
        is_interrupted = replica.comparison._choice is not None and not replica.comparison.is_chosen
        if is_disputed and (has_fetched_in_vain or is_interrupted or not checker.has_majority(members)):
            chosen = min(replica.raft.configuration.voters, key=lambda node: checker.marks.get(node, RIGHT))
            checker.has_choice = True
            cluster.faults["copy_chosen"] += 1
            self._request(ChooseCopy(chosen, self._random.getrandbits(32) + 1))

    def _wait_repaired(self) -> None:
        """Wait until all states are equal, and no alarm is left. They must be right unless a wrong one has spread."""
        cluster, marks = self._cluster, self._checker.marks
        self._is_stopped = True

        def is_repaired() -> bool:
            hosts = cluster.hosts.values()
            is_calm = not any(_verdict(host) or host.replica(GROUP).comparison.differing for host in hosts)
            return is_calm and len({*marks.values()}) == 1 and self._is_operator_idle

        try:
            cluster.wait_until(is_repaired, "repair of all states", within_ms=_REPAIR_MS)
        except Unavailable:
            verdicts = {node: _verdict(host) for node, host in cluster.hosts.items()}
            detail = f"{describe_hosts(cluster.hosts, _REPAIR_MS)}\n  marks: {marks}\n  verdicts: {verdicts}"
            raise InvariantBroken("liveness", detail) from None
        cluster.faults["wrong_state_won"] += any(marks.values())
        if any(marks.values()) and not self._checker.may_end_wrong:
            raise InvariantBroken("the right state prevails", f"the marks are {marks}")


def _verdict(host: Host) -> Verdict | None:
    return host.replica(GROUP).replacement.verdict
