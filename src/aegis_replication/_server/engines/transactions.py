"""Ending the transactions of a storage engine's shard with shards that a recovered catalog lacks.

The catalog may have missed the split that made such a shard. No node could then ask it for an outcome, or tell it one.
An engine's state can't be read here, so the transactions are taken from the log.
"""

from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from typing import Final

import msgspec

from aegis_replication._base.ids import GroupId
from aegis_replication._core.transactions.commands import Commit, Forget, Prepare, Resolution, primary_of
from aegis_replication._core.transactions.engine_steps import EngineStep, decode_step
from aegis_replication._core.transactions.resolution import Step, commands_for, resolve_step
from aegis_replication.errors import UNDECODABLE
from aegis_replication.log import FORMAT_ENGINE_TRANSACTIONS, Entry, Kind
from aegis_replication.state_machine.base import SessionCommand

_PAYLOAD_DECODER: Final = msgspec.msgpack.Decoder(list[msgspec.Raw])
_COMMAND_DECODER: Final = msgspec.msgpack.Decoder(SessionCommand[bytes])


def closing_steps(shard: GroupId, log: Iterable[Entry], known_shards: Container[GroupId]) -> list[Resolution]:
    """Return the steps after which `shard` waits only for `known_shards`. They don't affect a finished transaction."""
    steps: list[Step] = []
    for logged in _logged_steps(log):
        match logged:
            case Prepare(transaction=transaction) if primary_of(transaction) not in known_shards:
                steps.append(resolve_step(transaction, shard, is_committed=False))
            case Commit(transaction=transaction, others=others):
                steps += [Step(shard, Forget, (transaction, other)) for other in others if other not in known_shards]
    return [command for _, command in commands_for(steps)]


def _logged_steps(log: Iterable[Entry]) -> Iterator[EngineStep]:
    """Yield the steps of transactions in a shard's log."""
    for entry in log:
        if entry.kind == Kind.COMMANDS and entry.format >= FORMAT_ENGINE_TRANSACTIONS:
            with suppress(*UNDECODABLE):  # a damaged payload
                for command in _PAYLOAD_DECODER.decode(entry.payload):
                    with suppress(*UNDECODABLE):  # a command of the engine, or a step of a split
                        yield decode_step(_COMMAND_DECODER.decode(command).body)
