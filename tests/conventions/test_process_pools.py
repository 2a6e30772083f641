"""Tests that errors and partitioning strategies can be sent through a process pool."""

import copy
from concurrent.futures import ProcessPoolExecutor
from datetime import timedelta
from multiprocessing import get_context

import pytest

from aegis_replication import Index, errors
from aegis_replication.crdt import BoundedCounter
from aegis_replication.partition import HashStrategy, RangeStrategy, TimeStrategy
from aegis_replication.shard.map import Shard

MADE = [
    errors.Compacted("too old", 7),
    errors.ActorReused("a", 3, "two writes"),
    errors.ClockSkewError("node 'a'", 300, 250),
    errors.CommandFailed("ValueError", "no"),
    errors.CommitIncomplete(("orders",)),
    errors.Conflict(b"k"),
    errors.CorruptRecord("log", 4096, "a record", "zeros"),
    errors.DeadlineExceeded("no answer within 5 s"),
    errors.InsufficientRights("a", 5, 2),
    errors.InvariantBroken("one leader a term", "two", seed=7),
    errors.LimitExceeded("a value", 2, 1),
    errors.InvalidValue("key 'o/1', field 'item': not text", "o/1", "item"),
    errors.NotEnoughNodes("add", "quorum", ("n2",), "timed out", is_read=False),
    errors.NotEverywhere("put b'k'", ("n3",), "no answer in time"),
    errors.NotLeader(1, "n2", "127.0.0.1:7480"),
    errors.NotYet(),
    errors.OutcomeUnknown("a put", "the leader is gone"),
    errors.PartlyApplied("Migrate", {Shard(2): 1}, {Shard(3): errors.Unavailable("no leader")}, {}),
    errors.PrepareRefused("orders", "a statement has failed"),
    errors.SpreadNotMet(()),
    errors.TransactionEnded("committed"),
    errors.UnencodableValue("value[0]", "JSON", "it is bytes"),
    errors.UniqueViolation("the same email", Index("email", unique=True), "bob", "ada"),
    errors.UnreadableResult("advance", "Invalid enum value", is_applied=True),
]


def test_samples_cover_every_error_with_custom_constructor() -> None:
    own = {
        kind
        for kind in vars(errors).values()
        if isinstance(kind, type) and issubclass(kind, errors.AegisError) and "__init__" in vars(kind)
    }

    assert own <= set(map(type, MADE))


@pytest.mark.parametrize("error", MADE, ids=lambda error: type(error).__name__)
def test_copied_error_keeps_type_message_and_attributes(error: errors.AegisError) -> None:
    again = copy.copy(error)  # by the same road as through a pool

    assert type(again) is type(error)
    assert (str(again), again.args, vars(again)) == (str(error), error.args, vars(error))


def overspend() -> None:
    BoundedCounter("a").decrement(5)


def test_errors_and_strategies_cross_a_process_pool() -> None:
    strategies = [HashStrategy(), RangeStrategy(bounds=["m"]), TimeStrategy("at", "week")]
    strategies.append(TimeStrategy("at", timedelta(hours=6)))
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        spending = pool.submit(overspend)

        assert list(pool.map(copy.copy, strategies)) == strategies
        with pytest.raises(errors.InsufficientRights, match="'a' has rights for 0, but 5 were requested"):
            spending.result()
