"""Mutants of storing, exchanging and serving objects."""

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
from aegis_replication.simulation.mutants.mutant import Mutant, Patch, around, instead
from aegis_replication.storage.directory import DirectoryStorage


def _named_as_node(init: Any, objects: ObjectService, home: Any, *rest: Any) -> None:
    """Write under the node's name in every process."""
    init(objects, home, *rest)
    objects.store.actor = home.node


def _release_early(release: Any, log: ObjectLog) -> Any:
    """Take all that is written for durable."""
    log.on_persisted(log._last_write_number)
    return release(log)


def _log_own_only(add_change: Any, log: ObjectLog, actor: str, number: int, change: bytes) -> None:
    """Keep the changes of others in memory only."""
    if actor == log._store.actor:
        add_change(log, actor, number, change)


def _take_last_piece(take_copy: Any, gossip: Gossip, source: str, peer: Any, pieces: list[Any]) -> Any:
    """Take the end of a copy for all of it."""
    return take_copy(gossip, source, peer, pieces[-1:])


def _reapply_retried_updates(update_once: Any, clients: Clients, update: Any) -> Any:
    """Carry out an update each time it comes."""
    for session in clients._sessions.values():
        session.refusals.clear()
    return update_once(clients, update)


def _replay_as_own(replay_run: Any, log: ObjectLog, run: Any) -> Iterator[int]:
    """Count each replayed increment under a new dot, too."""
    yield from replay_run(log, run)
    for stored in log._store.objects.values():
        if hasattr(stored.replica, "increment"):
            stored.replica.increment()


def _stamp_anew(load: Any, objects: ObjectService, found: Any, pieces: Any) -> Iterator[int]:
    """Give each loaded register the time of the start."""
    yield from load(objects, found, pieces)
    for stored in objects.store.objects.values():
        if stored.replica.NAME == "LWWRegister":
            methods.change(
                stored.replica, methods.Call((), "set", (stored.replica.value(),), {}), objects._home.wall_ms
            )


def _treat_objects_as_bootstrap(open_objects: Any, engine: ReplicationEngine) -> Any:
    """Treat objects as evidence that the cluster was bootstrapped."""
    engine._end_bootstrap()
    return open_objects(engine)


def _treat_deleted_as_existing(find: Any, store: ObjectStore, name: str, kind: str) -> Any:
    """Treat deleted objects as existing ones."""
    store.deleted.clear()
    return find(store, name, kind)


def _mutant(name: str, leaves_out: str, patch: Patch) -> Mutant:
    """Return a mutant whose runs use objects."""
    return Mutant(name, leaves_out, (patch,), crdt=True)


OBJECT_MUTANTS = (
    _mutant(
        "absent_member_skipped",
        "collection waits for every member",
        instead(Collector, "_unconfirmed_peers", lambda collector, round: []),
    ),
    _mutant(
        "cut_not_seen",
        "every member has the cut",
        instead(Collector, "_confirms", lambda collector, round, report: report.members == round.members),
    ),
    _mutant(
        "joiner_not_counted",
        "all members agree on who must have the cut",
        instead(Collector, "_confirms", lambda collector, round, report: covers(report.seen, round.cut)),
    ),
    _mutant(
        "learner_not_counted",
        "collection waits for learners",
        instead(Collector, "members", lambda collector: sorted(collector._home.raft.configuration.voters)),
    ),
    _mutant(
        "running_actor_retired",
        "only ended processes are retired",
        instead(Collector, "_ended_actors", lambda collector, round: set(round.cut)),
    ),
    _mutant(
        "purged_dots_reused",
        "an object that is made again uses new dots",
        instead(ObjectStore, "_empty", lambda store, kind: Stored(methods.type_of(kind)(store.actor))),
    ),
    _mutant(
        "tombstone_keeps_type",
        "a deleted object's name is free for another type",
        around(ObjectStore, "find", _treat_deleted_as_existing),
    ),
    _mutant(
        "deleted_total_returns",
        "a concurrent increment doesn't bring back the deleted total",
        instead(Stored, "deleted_count", lambda stored: 0),
    ),
    _mutant(
        "old_disk_resurrects",
        "a copy doesn't bring back what was purged",
        around(Stored, "merge_copy", lambda merge, stored, copied, *_: merge(stored, copied, Horizon(), Horizon())),
    ),
    _mutant(
        "diverged_export_merged",
        "an export that diverged before a collection is refused",
        instead(Horizon, "conflicts", lambda *_: False),
    ),
    _mutant(
        "delete_overtakes",
        "a delete is merged after the changes that it observed",
        instead(ObjectStore, "_is_ready", lambda store, control: True),
    ),
    _mutant(
        "update_overtakes_delete",
        "the first update after a delete is merged after that delete",
        around(
            ObjectStore, "_recreate_after_delete", lambda start_over, *given: Control({}, start_over(*given).lifecycle)
        ),
    ),
    _mutant(
        "objects_found_cluster",
        "the own group says nothing of the cluster",
        around(ReplicationEngine, "open_objects", _treat_objects_as_bootstrap),
    ),
    _mutant(
        "actor_kept", "each process changes objects under a new name", around(ObjectService, "__init__", _named_as_node)
    ),
    _mutant(
        "change_told_early",
        "a change is flushed before anybody hears of it",
        around(ObjectLog, "release", _release_early),
    ),
    _mutant("learned_not_logged", "learned changes are logged, too", around(ObjectLog, "add_change", _log_own_only)),
    _mutant("replay_mints_dots", "a replay makes no dots of its own", around(ObjectLog, "_replay_run", _replay_as_own)),
    _mutant("replay_stamps_anew", "a replayed register keeps its stamp", around(ObjectService, "_load", _stamp_anew)),
    _mutant(
        "gap_skipped",
        "an actor's changes are taken without a gap",
        instead(ObjectStore, "is_next", lambda store, actor, number: number > store.seen.get(actor, 0)),
    ),
    _mutant(
        "half_copy_counts", "a copy counts only with all its pieces", around(Gossip, "_merge_copy", _take_last_piece)
    ),
    _mutant("copies_mixed", "all pieces are of one copy", instead(_Fetch, "is_other_copy", lambda fetch, found: False)),
    _mutant("copy_not_frozen", "a copy of objects is of one moment", instead(_Frozen, "keep", lambda frozen, id: None)),
    _mutant(
        "update_counted_again",
        "an update that comes again is recognised",
        around(Clients, "_update_once", _reapply_retried_updates),
    ),
    _mutant(
        "behind_node_answers",
        "a node serves a client only if it has what that client has seen",
        instead(Clients, "_check_not_behind_client", lambda clients, request: None),
    ),
    _mutant(
        "any_peer_counts",
        "a peer counts for a level only by its answer",
        instead(Waits, "_meets_goal", lambda waits, waiter, node: node in waits._gossip.peers),
    ),
    _mutant(
        "format_not_raised",
        "a directory's format rises before its first object",
        instead(DirectoryStorage, "_upgrade_format", lambda storage: None),
    ),
    _mutant(
        "any_method_called",
        "only changes can be called as updates",
        instead(methods, "check_change", lambda kind, method: None),
    ),
    _mutant(
        "gossip_to_all",
        "gossip goes only to programs that know it",
        instead(ObjectService, "_connected", lambda objects: [*objects._home.raft.peer_addresses]),
    ),
    _mutant(
        "history_unbounded",
        "old changes are dropped, whoever lacks them",
        around(History, "__init__", lambda init, history, bytes_max: init(history, 2**60)),
    ),
)
