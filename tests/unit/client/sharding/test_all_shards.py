"""`call_all` and `query_all` cover each shard once, and an error says which shards have applied a command."""

import asyncio
from copy import copy
from types import SimpleNamespace

import pytest

import aegis_replication as aegis
from aegis_replication import errors, sync
from aegis_replication._client.rpc.calls import ShardSplit
from aegis_replication._client.sharding.all_shards import write_all
from aegis_replication._client.sharding.layouts import Layout
from aegis_replication.shard.map import Shard, ShardMap
from aegis_replication.storage_engine import Command, Query, StorageEngine, handles
from tests.support.storage_engines import Add, Controls, Tally
from tests.support.storage_engines import Count as Total
from tests.support.tally_clusters import cluster_of
from tests.support.timeouts import timeout_error
from tests.support.virtual_time import run

LEFT, RIGHT = Shard(3, start=b"", end=b"m"), Shard(2, start=b"m")
DOWN, REFUSED = errors.Unavailable("try again"), errors.CommandFailed("Refused", "no")
LOST, UNREADABLE = errors.OutcomeUnknown("Bump", "timed out"), errors.UnreadableResult("Bump", "?", is_applied=True)


class Bump(Command[tuple[int | None, int]]):
    refused_by: int = -1


class Count(Query[tuple[int | None, int]]):
    pass


class Counter(StorageEngine):
    kind = "counter"

    def open(self, directory):
        self.count = 0

    def checkpoint(self, directory):
        pass

    def digest(self):
        return b"%d" % self.count

    def close(self):
        pass

    @handles(Bump)
    def bump(self, command):
        if command.refused_by == self.replica.shard:
            raise errors.CommandFailed("Refused", "no")
        self.count += 1
        return self.replica.shard, self.count

    @handles(Count)
    def read(self, query):
        return self.replica.shard, self.count


def write(left, right, after_split=None):
    """Run a command in two shards, whose groups are replaced by their outcomes."""

    async def send(outcome, seconds):
        if isinstance(outcome, Exception):
            raise outcome
        await asyncio.sleep(1)  # errors arrive first
        return outcome

    layout = Layout(ShardMap("range", [LEFT, RIGHT]), {LEFT.id: left, RIGHT.id: right})
    return run(write_all(SimpleNamespace(layout=layout, after_split=after_split), send, "Bump", 5))


@pytest.mark.parametrize("options", [{}, {"shards": 3}])
async def test_each_shard_returns_one_typed_result(options):
    async with aegis.open(state_machine=Counter, **options) as db:
        results = await db.call_all(Bump())
        ids = [each.id for each in await db.shard_map()] if options else [None]
        assert results == await db.query_all(Count()) == [(shard, 1) for shard in ids]


async def test_partly_applied_command_can_be_completed():
    async with aegis.open(state_machine=Counter, shards=2) as db:
        first, second = await db.shard_map()
        with pytest.raises(aegis.PartlyApplied) as caught:
            await db.call_all(Bump(refused_by=first.id))
        assert caught.value.applied == {second: (second.id, 1)}
        for shard in caught.value.not_applied:
            await db.call(Bump(), shard=shard.id)
        assert await db.query_all(Count()) == [(first.id, 1), (second.id, 1)]


@pytest.mark.parametrize(
    ("method", "asked", "kind"),
    [("query_all", Total(), aegis.DeadlineExceeded), ("call_all", Add(), aegis.OutcomeUnknown)],
)
async def test_timeout_ends_the_wait_for_a_silent_shard(method, asked, kind):
    class HeldByShard(Tally):
        def enter(self, name):
            self.controls.enter(self.replica.shard, name)

    async with cluster_of(HeldByShard, controls := Controls(), 1, shards=2) as cluster:
        ask = getattr(cluster.client(timeout=3600), method)
        await ask(asked, timeout=30)
        controls.held = {(3, "add"), (3, "query")}

        async with asyncio.timeout(30):  # only detects a hang
            await timeout_error(lambda seconds: ask(asked, timeout=seconds), kind=kind)


async def test_misuse_is_refused():
    async with aegis.open() as db:
        for method, asked, text in [
            (db.call_all, Count(), "use query_all"),
            (db.query_all, Bump(), "use call_all"),
            (db.call_all, Bump, "is a class"),
            (db.query_all, "select 1", "not a struct"),
            (db.call_all, Bump(), "machine"),
        ]:
            with pytest.raises(aegis.InvalidArgument, match=text):
                await method(asked)


@pytest.mark.parametrize("result", [7, UNREADABLE])
@pytest.mark.parametrize("failure", [DOWN, REFUSED])
def test_partial_failure_invites_no_retry(failure, result):
    with pytest.raises(aegis.PartlyApplied, match=r"applied in shard 2; not applied in shard 3 .*don't") as caught:
        write(failure, result)

    error = caught.value
    assert (error.applied, error.not_applied, error.unknown) == ({RIGHT: result}, {LEFT: failure}, {})
    assert not isinstance(error, errors.Retryable | errors.CommandFailed | errors.OutcomeUnknown)


def test_shard_without_an_answer_makes_the_outcome_unknown():
    with pytest.raises(aegis.OutcomeUnknown, match="outcome unknown in shard 2") as caught:
        write(DOWN, LOST)

    assert [*copy(caught.value).unknown] == [RIGHT]


@pytest.mark.parametrize(("left", "right"), [(DOWN, DOWN), (DOWN, REFUSED), (7, UNREADABLE)])
def test_command_that_none_or_all_have_applied_raises_the_usual_error(left, right):
    with pytest.raises(type(right)):
        write(left, right)


def test_only_a_shard_that_split_before_answering_is_asked_again():
    async def after_split(shard, name, deadline):
        bounds = {3: (b"", b"f"), 4: (b"f", b"m"), 2: (b"m", b"t"), 5: (b"t", None)}
        shards = [Shard(each, start=start, end=end, generation=2) for each, (start, end) in bounds.items()]
        return Layout(ShardMap("range", shards), {each: each for each in bounds})

    assert write(ShardSplit("Bump", 3), "whole", after_split) == [3, 4, "whole"]


def test_parts_of_a_split_shard_get_only_the_remaining_time():
    async def send(group, seconds):
        if group == "whole":
            await asyncio.sleep(2)
            raise ShardSplit("Bump", 3)
        return seconds

    async def after_split(shard, name, deadline):
        return Layout(ShardMap("range", [LEFT, RIGHT]), {LEFT.id: "left", RIGHT.id: "right"})

    router = SimpleNamespace(layout=Layout(ShardMap("range", [Shard(3)]), {3: "whole"}), after_split=after_split)
    assert run(write_all(router, send, "Bump", 5)) == pytest.approx([3, 3])


def test_split_that_cannot_be_followed_keeps_the_other_outcomes():
    async def after_split(shard, name, deadline):
        raise DOWN

    with pytest.raises(aegis.PartlyApplied, match="applied in shard 2; not applied in shard 3"):
        write(ShardSplit("Bump", 3), 7, after_split)


def test_blocking_client_asks_all_shards():
    with sync.open(state_machine=Counter, shards=2) as db:
        assert db.call_all(Bump()) == db.query_all(Count()) == [(each.id, 1) for each in db.shard_map()]
