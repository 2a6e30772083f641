"""Orders splits, and aims faults at their steps."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Final, get_args

from aegis_replication._base.ids import NodeId
from aegis_replication._core.protocol.management import MoveReplica, SplitShard
from aegis_replication._core.replica.effects import Purpose
from aegis_replication.simulation._engine_splits.cluster import SplitCluster
from aegis_replication.simulation._engine_splits.engine import EngineStep
from aegis_replication.simulation._engine_splits.history import KEYS
from aegis_replication.simulation.faults.injector import Injector
from aegis_replication.simulation.host import Host, running
from aegis_replication.simulation.shards.cluster import order

_STEPS: Final = ("revising", "splitting", *get_args(EngineStep))
_KINDS: Final = ("crash", "crash_all", "isolate", "pause", "failing_copies", "move", "slow_tasks", "old_catalog")
_FAULTS_PER_SPLIT: Final = 2

FAULT_COUNTERS: Final = (
    *(f"{kind}_while_{step}" for kind in ("crash", "crash_all") for step in _STEPS),
    *_KINDS,
    *("copy_failed", "copied_early", "early_copy_failed", "machine_set_back", "replica_freed", "prune_changed"),
)


class SplitFaults(Injector):
    """Injects each fault when some node reaches the step that was drawn for it. All end within a few periods."""

    _cluster: SplitCluster

    def __init__(self, cluster: SplitCluster) -> None:
        super().__init__(cluster, cluster.clock.random("split faults"))
        self._aimed: list[tuple[str, str]] = []  # a step, and a kind of fault
        cluster.watch.on_step = cluster.watch.on_engine_step = self._on_step
        self._versions = cluster.clock.random("prune versions")
        cluster.watch.with_newer_prune.update(node for node in cluster.nodes if self._versions.random() < 0.5)

    def aim(self) -> None:
        """Draw the faults for the next split."""
        kinds = self._random.sample(_KINDS, _FAULTS_PER_SPLIT, counts=[1 + ("crash" in kind) for kind in _KINDS])
        self._aimed += [(self._random.choice(_STEPS), kind) for kind in kinds]

    def order_split(self) -> None:
        """Ask for a split of some key's shard, at a key or in the middle."""
        cluster, random = self._cluster, self._random
        shard = cluster.shards.shard_for_key(random.choice(KEYS))
        keys = sorted(cluster.keys_of(shard.id), key=cluster.shards.token)
        at = random.choice((None, random.choice(keys[1:] or keys).encode()))
        self._request(order(SplitShard(shard.id, shard.generation, at)))

    def _on_step(self, host: Host, step: str) -> None:
        """Schedule the faults that wait for `step`. Some wait for the next node that reaches it."""
        for aimed in [each for each in self._aimed if each[0] == step and self._random.random() < 0.6]:
            self._aimed.remove(aimed)
            self._later(self._random.choice((0.0, 10.0)) * self._random.random(), self._inject, host, *aimed)

    def _inject(self, host: Host, step: str, kind: str) -> None:
        """Inject one fault."""
        self._cluster.trace.note("nemesis", f"{kind} while {host.node} is at the step", step)
        self._cluster.faults.update((kind, f"{kind}_while_{step}"))
        getattr(self, f"inject_{kind}")(host.node)

    def _draw_duration_ms(self) -> float:
        return self._random.uniform(0.1, 2.5) * self._cluster.period_ms

    def _end_later(self, end: Callable[..., None], *arguments: object) -> None:
        """Schedule the end of a fault, which `stop` doesn't cancel."""
        self._cluster.clock.after(self._draw_duration_ms(), end, *arguments)

    def inject_crash(self, node: NodeId) -> None:
        """Cut the power of a node, or kill its process. It may return with the other version of `prune`."""
        self._cluster.crash(node, losing=self._random.choice(("some", "unsynced", "nothing")))
        if self._versions.random() < 0.5:
            self._cluster.watch.with_newer_prune ^= {node}
            self._cluster.faults["prune_changed"] += 1
        self._end_later(self._start_if_down, node)

    def inject_crash_all(self, _: NodeId) -> None:
        """Crash all nodes at once."""
        for node in self._cluster.nodes:
            self.inject_crash(node)

    def inject_isolate(self, node: NodeId) -> None:
        """Cut this or another node off from its peers."""
        self._cluster.isolate(self._random.choice((node, *self._cluster.nodes)))
        self._end_later(self._cluster.network.heal)

    def inject_pause(self, node: NodeId) -> None:
        """Suspend a node."""
        self._cluster.pause(node)
        self._end_later(self._cluster.resume, node)

    def inject_failing_copies(self, _: NodeId) -> None:
        """Let the copies for new shards fail on some or all nodes."""
        nodes, unable = self._cluster.nodes, self._cluster.watch.unable_to_copy
        unable.update(self._random.sample(nodes, self._random.randint(1, len(nodes))))
        self._end_later(self._end_later, unable.clear)

    def inject_move(self, _: NodeId) -> None:
        """Ask for a move of some replica."""
        shard = self._random.choice(self._cluster.shards.shards)
        target = self._random.choice([node for node in self._cluster.nodes if node not in shard.voters])
        self._request(order(MoveReplica(shard.id, self._random.choice(shard.voters), target)))

    def inject_slow_tasks(self, _: NodeId) -> None:
        """Hold the tasks of one purpose on some nodes."""
        purpose = self._random.choice(
            (Purpose.QUERY, Purpose.COMMAND, Purpose.CHECKPOINT, Purpose.EARLY_COPY, Purpose.LOAD)
        )
        for host in running(self._cluster.hosts):
            if self._random.random() < 0.5:
                hold = ExitStack()
                hold.enter_context(host.process.tasks.held(purpose))
                self._end_later(hold.close)

    def inject_old_catalog(self, node: NodeId) -> None:
        """Let a node save no snapshot, so that it learns late of a new shard."""
        self._cluster.hosts[node].stall_snapshots(self._draw_duration_ms())
