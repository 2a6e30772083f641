"""Admission checks: a command's keys and shard references must match the shard that receives it."""

from typing import Any, Final

from aegis_replication._base.ids import FIRST_SHARD, GroupId, SessionId
from aegis_replication._core.transactions.commands import Commit, Decide, Forget, Prepare, Resolve, place_of, primary_of
from aegis_replication.errors import InvalidCommand
from aegis_replication.shard.catalog import Catalog
from aegis_replication.shard.map import Shard, ShardMap, token_of
from aegis_replication.state_machine.base import SessionCommand
from aegis_replication.state_machine.commands import Put, keys_of

_TWO_PHASE: Final = frozenset((Prepare, Commit, Decide, Resolve, Forget))


def refusal_reason(command: SessionCommand[Any], shard: Shard, catalog: Catalog) -> str:
    """Return why `shard` can't accept a command yet, or "". Raises InvalidCommand if it never can."""
    session, sequence, _, body = command
    if type(body) in _TWO_PHASE:
        _check_transaction(body, (shard.id, session, sequence))
        primary = primary_of(body.transaction) if type(body) is Prepare else shard.id
        if primary not in catalog.placements and not catalog.has_merged(primary):
            return f"shard {primary}, the primary shard of this transaction, isn't known here yet: send again"
    if not shard.start and shard.end is None:
        return ""  # the only shard holds every key
    strategy = catalog.sharding.strategy
    for key in (body.key,) if type(body) is Put else () if body is None else dict.fromkeys(keys_of(body)):
        token = token_of(strategy, key)
        if token < shard.start or (shard.end is not None and token >= shard.end):
            owner = ShardMap(strategy, catalog.shards).shard_for_key(key).id
            where = "a new shard" if owner == shard.id else f"shard {owner}"
            raise InvalidCommand(f"key {key[:100]!r} belongs to {where}, not {shard.id}: send it there")
    return ""


def _check_transaction(command: Any, place: tuple[GroupId, SessionId, int]) -> None:
    """Raise InvalidCommand if a command with this shard, session and sequence could not be resolved correctly."""
    shard, session, _ = place
    if isinstance(command, Prepare):
        if not session or primary_of(command.transaction) <= shard:
            raise InvalidCommand(f"a Prepare in shard {shard} needs a session, and a higher shard as its primary shard")
    elif isinstance(command, Commit):
        if place_of(command.transaction) != place:
            raise InvalidCommand("a Commit must have the shard, session and sequence that its transaction's id names")
        if not all(FIRST_SHARD <= other < shard for other in command.others):
            raise InvalidCommand(f"a Commit in shard {shard} names {command.others[:10]}: name only lower shards")
    elif isinstance(command, Decide) and any(primary_of(transaction) != shard for transaction, _ in command.items):
        raise InvalidCommand(f"shard {shard} is not the primary shard of these transactions: send the Decide there")
