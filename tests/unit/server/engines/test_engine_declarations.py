"""Each mistake in the declaration of a storage engine gets one error that names it."""

from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication.storage_engine import Command, Query, ShardKey, StorageEngine, TransactionalEngine, handles
from tests.support.storage_engines import Add, Count, Tally


class Reset(Command[None], tag=3): ...


class AddTwo(Add): ...


class SameTag(Query[int], tag=1): ...


class Named(Command[None]): ...


class Untagged(Command[None], tag=False): ...


class Locate(Query[list[Path]], tag=3): ...


class Load(Command[None], tag=3):
    path: Path


class Untyped(Command[None], tag=3):
    name: ShardKey


class Undefined(Query["Absent"], tag=3): ...


class Unfinished(Tally, TransactionalEngine): ...


class Idle(StorageEngine):
    kind, open, checkpoint, close = "idle", Tally.open, Tally.checkpoint, Tally.close


class Awaiting(Tally):
    async def add(self, command): ...


def tally(**members):
    return type("Wrong", (Tally,), members)


def handler(kind):
    return handles(kind)(lambda self, request: None)


MISTAKES = {
    "add kind = 'wrong'": tally(kind=None),
    "give a number of threads": tally(readers=True),
    "Idle handles no command": Idle,
    "Unfinished must define begin, commit, flush, load_metadata, save_metadata": Unfinished,
    "one and two both handle Reset": tally(one=handler(Reset), two=handler(Reset)),
    "Add and SameTag both have the tag 1": tally(one=handler(SameTag)),
    "Add and AddTwo both have the tag 1": tally(one=handler(AddTwo)),
    "number all requests, or none": tally(one=handler(Named)),
    "omit tag=False": tally(one=handler(Untagged)),
    "the result of Locate: .*Path.* can't be sent": tally(one=handler(Locate)),
    "the fields of Load: .*Path.* can't be sent": tally(one=handler(Load)),
    "give each ShardKey one type": tally(one=handler(Untyped)),
    "the result of Undefined: name 'Absent' is not defined": tally(one=handler(Undefined)),
    "Awaiting.add is async": Awaiting,
    "Wrong.add is a generator": tally(add=lambda self, command: (yield)),
    "Wrong.checkpoint is a generator": tally(checkpoint=lambda self, directory: (yield)),
    "def count.self, query": tally(count=lambda self: 0),
    "def digest.self, after=None": tally(digest=lambda self, after: b""),
    "def open.self, directory": tally(open=lambda self: None),
    "Wrong.check belongs to StorageEngine: rename": tally(check=handler(Reset)),
    "Wrong needs arguments": tally(__init__=lambda self, size: None),
    "each replica needs its own engine": Tally(),
    "PerReplica.factory": lambda: Tally(None),
    "the factory returned the class Tally": aegis.PerReplica(lambda replica: Tally),
}


@pytest.mark.parametrize("shards", [None, 1])
@pytest.mark.parametrize("message", MISTAKES)
async def test_start_names_the_mistake(message, shards):
    with pytest.raises((aegis.InvalidArgument, aegis.ConfigError), match=message):
        async with aegis.open(state_machine=MISTAKES[message], shards=shards):
            pass


@pytest.mark.parametrize("given", [Command, Count(), int, Tally.add])
def test_handles_takes_only_a_class_of_requests(given):
    with pytest.raises(aegis.InvalidArgument, match="give a class that derives from Command or Query"):
        handles(given)


async def test_replicas_cannot_share_one_engine():
    engine = Tally()
    with pytest.raises(aegis.InvalidArgument, match="another replica's engine"):
        async with aegis.LocalCluster(2, state_machine=aegis.PerReplica(lambda replica: engine)):
            pass


def test_shared_directory_refuses_an_engine(tmp_path):
    with pytest.raises(aegis.ConfigError, match="can't be combined with shared=True"):
        aegis.open(tmp_path, state_machine=Tally, shared=True)
