"""Mutants of storing, exchanging and serving objects. Each description states the rule that the mutant breaks."""

from collections.abc import Iterator
from typing import Any

from aegis_replication._core.engine.engine import ReplicationEngine
from aegis_replication._core.objects import methods
from aegis_replication._core.objects.history import History
from aegis_replication._core.objects.lifecycle import Control, Horizon
from aegis_replication._core.objects.service.clients import Clients
from aegis_replication._core.objects.service.collector import Collector
from aegis_replication._core.objects.service.gossip import Gossip, _Fetch
from aegis_replication._core.objects.service.own_log import ObjectLog
from aegis_replication._core.objects.service.service import ObjectService
from aegis_replication._core.objects.service.waits import Waits
from aegis_replication._core.objects.store import ObjectStore, _Frozen
from aegis_replication._core.objects.stored import Stored
from aegis_replication._core.objects.version_vectors import covers
from aegis_replication.simulation.mutants.mutant import MutantGroup, around, instead
from aegis_replication.storage.directory import DirectoryStorage

bugs = MutantGroup(crdt=True)

bugs.add(
    "absent_member_skipped",
    "collection waits for every member",
    instead(Collector, "_unconfirmed_peers", lambda collector, round: []),
)
bugs.add(
    "cut_not_seen",
    "every member has the cut",
    instead(Collector, "_confirms", lambda collector, round, report: report.members == round.members),
)
bugs.add(
    "joiner_not_counted",
    "all members agree on who must have the cut",
    instead(Collector, "_confirms", lambda collector, round, report: covers(report.seen, round.cut)),
)
bugs.add(
    "learner_not_counted",
    "collection waits for learners",
    instead(Collector, "members", lambda collector: sorted(collector._home.raft.configuration.voters)),
)
bugs.add(
    "running_actor_retired",
    "only ended processes are retired",
    instead(Collector, "_ended_actors", lambda collector, round: set(round.cut)),
)
bugs.add(
    "purged_dots_reused",
    "an object that is made again uses new dots",
    instead(ObjectStore, "_empty", lambda store, kind: Stored(methods.type_of(kind)(store.actor))),
)


@bugs.around(ObjectService, "__init__")
def actor_kept(init: Any, objects: ObjectService, home: Any, *rest: Any) -> None:
    """Each process changes objects under a new name."""
    # Write under the node's name in every process.
    init(objects, home, *rest)
    objects.store.actor = home.node


@bugs.around(ObjectLog, "release")
def change_told_early(release: Any, log: ObjectLog) -> Any:
    """A change is flushed before anybody hears of it."""
    # Take all that is written for durable.
    log.on_persisted(log._last_write_number)
    return release(log)


@bugs.around(ObjectLog, "add_change")
def learned_not_logged(add_change: Any, log: ObjectLog, actor: str, number: int, change: bytes) -> None:
    """Learned changes are logged, too."""
    # Keep the changes of others in memory only.
    if actor == log._store.actor:
        add_change(log, actor, number, change)


@bugs.around(Gossip, "_merge_copy")
def half_copy_counts(take_copy: Any, gossip: Gossip, source: str, peer: Any, pieces: list[Any]) -> Any:
    """A copy counts only with all its pieces."""
    # Take the end of a copy for all of it.
    return take_copy(gossip, source, peer, pieces[-1:])


bugs.add("copies_mixed", "all pieces are of one copy", instead(_Fetch, "is_other_copy", lambda fetch, found: False))
bugs.add("copy_not_frozen", "a copy of objects is of one moment", instead(_Frozen, "keep", lambda frozen, id: None))


@bugs.around(Clients, "_update_once")
def update_counted_again(update_once: Any, clients: Clients, update: Any) -> Any:
    """An update that comes again is recognised."""
    # Carry out an update each time it comes.
    for session in clients._sessions.values():
        session.refusals.clear()
    return update_once(clients, update)


bugs.add(
    "behind_node_answers",
    "a node serves a client only if it has what that client has seen",
    instead(Clients, "_check_not_behind_client", lambda clients, request: None),
)
bugs.add(
    "any_peer_counts",
    "a peer counts for a level only by its answer",
    instead(Waits, "_meets_goal", lambda waits, waiter, node: node in waits._gossip.peers),
)
bugs.add(
    "format_not_raised",
    "a directory's format rises before its first object",
    instead(DirectoryStorage, "_upgrade_format", lambda storage: None),
)
bugs.add(
    "any_method_called",
    "only changes can be called as updates",
    instead(methods, "check_change", lambda kind, method: None),
)
bugs.add(
    "gossip_to_all",
    "gossip goes only to programs that know it",
    instead(ObjectService, "_connected", lambda objects: [*objects._home.raft.peer_addresses]),
)
bugs.add(
    "history_unbounded",
    "old changes are dropped, whoever lacks them",
    around(History, "__init__", lambda init, history, bytes_max: init(history, 2**60)),
)


@bugs.around(ObjectLog, "_replay_run")
def replay_mints_dots(replay_run: Any, log: ObjectLog, run: Any) -> Iterator[int]:
    """A replay makes no dots of its own."""
    # Count each replayed increment under a new dot, too.
    yield from replay_run(log, run)
    for stored in log._store.objects.values():
        if hasattr(stored.replica, "increment"):
            stored.replica.increment()


@bugs.around(ObjectService, "_load")
def replay_stamps_anew(load: Any, objects: ObjectService, found: Any, pieces: Any) -> Iterator[int]:
    """A replayed register keeps its stamp."""
    # Give each loaded register the time of the start.
    yield from load(objects, found, pieces)
    for stored in objects.store.objects.values():
        if stored.replica.NAME == "LWWRegister":
            methods.change(
                stored.replica, methods.Call((), "set", (stored.replica.value(),), {}), objects._home.wall_ms
            )


bugs.add(
    "gap_skipped",
    "an actor's changes are taken without a gap",
    instead(ObjectStore, "is_next", lambda store, actor, number: number > store.seen.get(actor, 0)),
)


@bugs.around(ReplicationEngine, "open_objects")
def objects_found_cluster(open_objects: Any, engine: ReplicationEngine) -> Any:
    """The own group says nothing of the cluster."""
    # Treat objects as evidence that the cluster was bootstrapped.
    engine._end_bootstrap()
    return open_objects(engine)


@bugs.around(ObjectStore, "find")
def tombstone_keeps_type(find: Any, store: ObjectStore, name: str, kind: str) -> Any:
    """A deleted object's name is free for another type."""
    # Treat deleted objects as existing ones.
    store.deleted.clear()
    return find(store, name, kind)


bugs.add(
    "deleted_total_returns",
    "a concurrent increment doesn't bring back the deleted total",
    instead(Stored, "deleted_count", lambda stored: 0),
)
bugs.add(
    "old_disk_resurrects",
    "a copy doesn't bring back what was purged",
    around(Stored, "merge_copy", lambda merge, stored, copied, *_: merge(stored, copied, Horizon(), Horizon())),
)
bugs.add(
    "diverged_export_merged",
    "an export that diverged before a collection is refused",
    instead(Horizon, "conflicts", lambda *_: False),
)
bugs.add(
    "delete_overtakes",
    "a delete is merged after the changes that it observed",
    instead(ObjectStore, "_is_ready", lambda store, control: True),
)
bugs.add(
    "update_overtakes_delete",
    "the first update after a delete is merged after that delete",
    around(ObjectStore, "_recreate_after_delete", lambda start_over, *given: Control({}, start_over(*given).lifecycle)),
)
