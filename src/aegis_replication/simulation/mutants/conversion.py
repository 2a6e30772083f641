"""Mutants of the conversion of a running cluster to shards."""

from itertools import chain, dropwhile
from typing import Any

from msgspec.structs import replace

from aegis_replication._core.consensus.configuration import decode_configuration
from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.consensus.role import Role
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.commands import Commands
from aegis_replication._core.replica.machine_tasks import MachineTasks
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.sharding import shard_machine
from aegis_replication._server import conversion
from aegis_replication.log import EntryId
from aegis_replication.simulation.mutants.mutant import MutantGroup, around, instead
from aegis_replication.state_machine.misdirected import KEYS_AND_VALUES
from aegis_replication.state_machine.sessions import checkpoint_head, head_without_sessions

bugs = MutantGroup(scenario="enable-shards")

bugs.add(
    "catalog_saved_before_shard",
    "a node commits its conversion before it has saved the first shard",
    around(conversion, "first_snapshots", lambda snapshots, home, peer: snapshots(home, peer)[::-1]),
)
bugs.add(
    "deposed_leader_commits",
    "a leader goes on leading after a peer has shown that a later leader committed its entry",
    instead(Leader, "commit_if_held", Role.commit_if_held),
)


@bugs.around(Commands, "may_propose")
def command_after_last_entry(may_propose: Any, commands: Commands) -> Any:
    """Waiting commands are appended after the entry that enables shards."""
    return may_propose(commands) or (commands._raft.may_propose and commands._raft.configuration.sharding is not None)


@bugs.around(conversion, "first_snapshots")
def last_entry_discarded(first_snapshots: Any, home: Replica, peer: Any) -> Any:
    """A node that meets a sharded peer converts without data, although its log holds the entry that enables shards."""
    return [conversion._empty_catalog(home, peer)] if peer else first_snapshots(home, peer)


@bugs.around(conversion.Conversion, "start")
def converted_before_commit(start: Any, own: conversion.Conversion) -> None:
    """A node converts as soon as its log holds the entry that enables shards."""
    raft = own._groups.home.raft
    raft.commit_if_held(raft.configuration.sharded_at or raft.log.base)
    start(own)


@bugs.around(shard_machine, "insert_after_sessions")
def sessions_not_converted(insert: Any, pieces: Any, inserted: bytes) -> Any:
    """The first shard starts without the sessions, so it can't recognize a retry."""
    return chain([head_without_sessions(KEYS_AND_VALUES)], dropwhile(inserted.__ne__, insert(pieces, inserted)))


@bugs.around(conversion, "_empty_catalog")
def empty_catalog_campaigns(make: Any, home: Any, peer: Any) -> Any:
    """A node that converts without data keeps the voters that it knows, and may form a majority with others."""
    request = make(home, peer)
    return replace(request, meta=_changed(request.meta, voters=home.raft.configuration.voters, learners=()))


_NO_LEASE = around(conversion, "first_shard_meta", lambda make, meta: _changed(make(meta), lease_ms=0))


@bugs.around(Replica, "on_request", also=_NO_LEASE)
def read_after_last_entry(on_request: Any, replica: Replica, event: Any, effects: Any) -> None:
    """The former leader reads under its lease, which the first shard doesn't wait for."""
    if event.kind == wire.QUERY and replica.raft.is_leader and replica.raft.configuration.sharding:
        replica.reads.add(event.kind, event.body, (event.connection, event.number), effects)
    else:
        on_request(replica, event, effects)


@bugs.instead(MachineTasks, "seal", scenario="enable-engine-shards")
def engine_converted_unflushed(tasks: MachineTasks, last_entry: Any) -> Any:
    """The first shard takes over an engine's files without their being flushed at the entry that enables shards."""
    return tasks.freeze() if tasks._threaded.measure_files is None else iter([checkpoint_head(KEYS_AND_VALUES)])


@bugs.around(conversion, "first_snapshots", scenario="enable-engine-shards")
def engine_converted_at_a_no_op(first_snapshots: Any, home: Any, peer: Any) -> Any:
    """An engine's files keep the position of a later no-op, which the first shard's log lacks."""
    if len(requests := first_snapshots(home, peer)) > 1:
        home.commands.tasks._last_entry = None
        home.commands.tasks.sync(EntryId(home.raft.log.term_at(home.applied), home.applied))
    return requests


def _changed(meta: Any, **changes: Any) -> Any:
    """Return a snapshot's meta with changed fields in its configuration."""
    return replace(meta, configuration=replace(decode_configuration(meta.configuration), **changes).encode())
