"""The machine of a new shard of keys."""

from typing import Final

from aegis_replication._core.keys.shards.merge_machine import MergingState
from aegis_replication.state_machine.sessions import IDLE_MS, SESSIONS_MAX, SessionMachine
from aegis_replication.state_machine.store import OrderedStore

_SESSION_RESULT_BYTES: Final = 8 * 1024 * 1024
_SHARD_RESULT_BYTES: Final = 32 * 1024 * 1024
"""Bytes of results that one session, and all sessions of a shard, may keep. They decide states: never change them."""


def shard_machine(
    *, sessions_max: int = SESSIONS_MAX, idle_ms: int = IDLE_MS, store: OrderedStore | None = None
) -> SessionMachine:
    """Return a new machine for a shard. It caches fewer results than an unsharded one, because a node has many."""
    machine: SessionMachine = SessionMachine(
        MergingState(lambda *closed: machine.close_sequence(*closed), store, lambda other: machine.adopt(other)),
        sessions_max=sessions_max,
        idle_ms=idle_ms,
        result_bytes_max=_SESSION_RESULT_BYTES,
        all_result_bytes_max=_SHARD_RESULT_BYTES,
    )
    return machine
