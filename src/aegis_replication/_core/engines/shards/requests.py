"""Tells how much of an engine's shard a request concerns, which decides whether it may run during a split."""

from enum import Enum, auto
from typing import Final, NamedTuple

import msgspec

from aegis_replication._core.protocol import wire
from aegis_replication._core.sharding.shard_machine import Outdated
from aegis_replication._core.transactions import engine_steps
from aegis_replication._core.transactions.commands import IGNORING_LOCKS, PROBE, Prepare, Resolution
from aegis_replication.errors import UNDECODABLE, InvalidCommand, ProtocolError
from aegis_replication.state_machine.base import SessionCommand
from aegis_replication.state_machine.message import KeyedCall, OwnCall, ShardCall
from aegis_replication.state_machine.own import envelope_of

_RAW_DECODER: Final = msgspec.msgpack.Decoder(SessionCommand[msgspec.Raw])
_NO_BODY: Final = msgspec.msgpack.encode(None)
_PROBE: Final = msgspec.msgpack.encode(PROBE)


class Scope(Enum):
    """The data of the engine that a request may use."""

    NOTHING = auto()  # it opens a session, or settles transactions
    KEY = auto()
    SHARD = auto()
    UNSTATED = auto()  # its client takes the shard for one that has never split


_SCOPES: Final = {OwnCall: Scope.UNSTATED, KeyedCall: Scope.KEY, ShardCall: Scope.SHARD}


class Inspected(NamedTuple):
    """The properties of a request that decide whether it may run during a split."""

    scope: Scope
    prepare: Prepare | None = None  # if it is one


def inspect_request(kind: int, body: bytes, machine_kind: str) -> Inspected:
    """Inspect a request without its generation. Raises InvalidCommand if it is malformed."""
    try:
        if kind == wire.COMMAND:
            return _inspect_command(body, machine_kind)
        query = (wire.decode_read(body)[1] if kind == wire.READ else body).removeprefix(IGNORING_LOCKS)
    except (ProtocolError, *UNDECODABLE) as error:
        raise InvalidCommand(f"not a request for this {machine_kind} machine: {error}") from None
    if envelope := envelope_of(query):
        return Inspected(_SCOPES[envelope])
    is_listing = query.startswith(engine_steps.UNSETTLED_PREFIX) and query != _PROBE
    return Inspected(Scope.NOTHING if is_listing else Scope.SHARD)


def _inspect_command(command: bytes, machine_kind: str) -> Inspected:
    """Inspect a command. A transaction holds the whole shard, even if its commands have keys."""
    body = bytes(_RAW_DECODER.decode(command).body)
    if envelope := envelope_of(body):
        return Inspected(_SCOPES[envelope])
    if body == _NO_BODY:
        return Inspected(Scope.NOTHING)
    step = engine_steps.decode_request(command, machine_kind).body
    if isinstance(step, Resolution) or step == engine_steps.NO_COMMANDS:
        return Inspected(Scope.NOTHING)
    is_unstated = OwnCall in map(type, engine_steps.part_of(step).operations)
    return Inspected(Scope.UNSTATED if is_unstated else Scope.SHARD, step if isinstance(step, Prepare) else None)


def as_outdated(command: bytes) -> bytes:
    """Return the step that takes the place of an inspected command in the log, with the same session and sequence."""
    session, sequence, floor, _ = _RAW_DECODER.decode(command)
    return engine_steps.encode_for_log(SessionCommand(session, sequence, floor, Outdated()))
