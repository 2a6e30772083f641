"""The registry of partitioning strategies, by the name used in their encoding."""

from collections.abc import Iterable

from aegis_replication.errors import CorruptPartitioning, UnknownHashFunction
from aegis_replication.hash.functions import HashFunction
from aegis_replication.partition.calendar import TimeStrategy
from aegis_replication.partition.slots import SlotStrategy
from aegis_replication.partition.strategies import (
    CompositeStrategy,
    HashStrategy,
    ListStrategy,
    RangeStrategy,
    RoundRobinStrategy,
)
from aegis_replication.partition.strategy import ENVELOPE, Payload, Strategy

STRATEGIES: dict[str, type[Strategy]] = {
    kind.NAME: kind
    for kind in (
        HashStrategy,
        RangeStrategy,
        ListStrategy,
        CompositeStrategy,
        TimeStrategy,
        RoundRobinStrategy,
        SlotStrategy,
    )
}


def strategy_from_bytes(encoded: bytes, *, hash_functions: Iterable[HashFunction] = ()) -> Strategy:
    """Decode a strategy from its own bytes or a map's. Pass any custom hash function in `hash_functions`.

    Raises CorruptPartitioning, IncompatibleVersion, UnknownHashFunction.
    """
    return strategy_of(ENVELOPE.open(encoded), hash_functions)


def strategy_of(payload: Payload, hash_functions: Iterable[HashFunction]) -> Strategy:
    """Build the strategy that a payload describes. Raises CorruptPartitioning or UnknownHashFunction."""
    if (kind := STRATEGIES.get(payload.strategy)) is None:
        raise CorruptPartitioning(f"strategy {payload.strategy!r} is not one of {', '.join(STRATEGIES)}")
    try:
        strategy = kind._from_settings(payload.columns, dict(payload.settings), hash_functions)
    except UnknownHashFunction:
        raise
    except (TypeError, ValueError, KeyError, OverflowError) as error:
        raise CorruptPartitioning(f"these bytes don't describe a {kind.NAME} strategy: {error}") from error
    if ENVELOPE.seal(strategy.payload(payload.cuts)) != ENVELOPE.seal(payload):
        raise CorruptPartitioning(f"these bytes are not the canonical encoding of a {kind.NAME} strategy")
    return strategy
