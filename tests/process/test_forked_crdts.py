"""A replica with a drawn actor id takes writes on both sides of a fork."""

import os
import pickle  # noqa: TID251
from collections.abc import Callable

import pytest

from aegis_replication.crdt import GCounter, ORMap, Replica, ResettableCounter

pytestmark = [
    pytest.mark.posix("it forks"),
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning"),
]


def state_of_child(replica: Replica, update: Callable[[], object]) -> Replica:
    """Return the state that `replica` has in a forked child after `update`."""
    reading, writing = os.pipe()
    if not (child := os.fork()):
        try:
            update()
            os.write(writing, replica.to_bytes())
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading, "rb") as pipe:
        encoded = pipe.read()
    os.waitpid(child, 0)
    return type(replica).from_bytes(encoded)


@pytest.mark.parametrize("is_pickled", [False, True])
def test_increments_of_parent_and_child_both_count(is_pickled):
    counter = GCounter()
    counter.increment()
    if is_pickled:
        counter = pickle.loads(pickle.dumps(counter))

    theirs = state_of_child(counter, lambda: counter.increment(10))
    counter.increment(100)

    assert counter.merged(theirs).value() == 111


def test_child_writes_under_its_own_id_through_an_inherited_view():
    votes = ORMap()
    tea = votes.at("drinks", ORMap).at("tea", ResettableCounter)
    tea.increment()

    theirs = state_of_child(votes, lambda: tea.increment(10))
    tea.increment(100)
    votes.merge(theirs)

    assert tea.value() == 111


def test_reset_in_the_child_keeps_the_later_increments_of_the_parent():
    counter = ResettableCounter()
    counter.increment()

    theirs = state_of_child(counter, counter.reset)
    counter.increment(100)

    assert counter.merged(theirs).value() == 100
