"""Tests that nodes start from the directories of earlier releases, with their snapshots and later log entries."""

import shutil
import tarfile
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication.state_machine.sessions import checkpoint_head
from tests.golden.make_machine_files import DEPOSITS
from tests.golden.make_nodes import WRITES, Seats
from tests.golden.make_users import ROOT, SHOP
from tests.support import variants
from tests.support.own_machines import bank

COMMITS = ("3e86c43", "b60b47f1", "61251a93", "e7efbc8d", "bb1a3a88", "8c86adee", "105e7db8", "965082f4", "64c22c53")
WITH_SHARDS = [f"nodes-{commit}.tar.xz" for commit in COMMITS]


def unpack(name: str, into: Path, *folders: str) -> None:
    with tarfile.open(Path(__file__).with_name(name)) as archive:
        archive.extractall(into, [member for member in archive if member.name.startswith(folders)])


@variants.quick("nodes-64c22c53.tar.xz")
@pytest.mark.parametrize("name", WITH_SHARDS)
async def test_sharded_directory_of_earlier_release_stays_usable(name: str, tmp_path: Path) -> None:
    unpack(name, tmp_path, "./shards")

    async with aegis.open(tmp_path / "shards") as db:
        found = [(await db.get(f"key/{number:02}")).value for number in range(WRITES)]

        assert found == [b"value %d" % number for number in range(WRITES)]
        assert (len(await db.shard_map()), await db.increment("total")) == (4, WRITES + 1)


@variants.quick("nodes-64c22c53.tar.xz")
@pytest.mark.parametrize("name", ["nodes-316b77d.tar.xz", *WITH_SHARDS])
async def test_unsharded_directories_of_earlier_release_stay_usable(name: str, tmp_path: Path) -> None:
    unpack(name, tmp_path, "./keys", "./seats")

    async with aegis.open(tmp_path / "keys") as db:
        found = [(item.key, item.value, item.version) async for item in db.scan()]
        version = await db.put("one", "more")
    async with aegis.open(tmp_path / "seats", state_machine=Seats) as db:
        counts = await db.machine(Seats).book("guest 0", 2)

    assert found == [(b"key/%02d" % number, b"value %d" % number, number + 1) for number in range(WRITES)]
    assert version == WRITES + 1
    assert counts == [WRITES, WRITES + 2]


async def test_directory_with_the_files_of_an_own_machine_stays_usable(tmp_path: Path) -> None:
    unpack("machines-1.tar.xz", tmp_path, "./")
    [checkpoint] = (tmp_path / "snapshots").iterdir()

    assert checkpoint_head("accounts") in checkpoint.read_bytes()
    async with aegis.open(tmp_path, state_machine=aegis.PerReplica(bank.accounts)) as db:
        assert await db.call(bank.Deposit("ada", 1)) == DEPOSITS + 1


async def test_directory_with_the_shards_of_an_own_machine_stays_usable(tmp_path: Path) -> None:
    unpack("machine-shards-1.tar.xz", tmp_path, "./")

    assert (tmp_path / "machines" / "kind").read_text() == "accounts"
    async with aegis.open(tmp_path, state_machine=aegis.PerReplica(bank.accounts)) as db:
        assert await db.call(bank.Deposit("ada", 1), key="ada") == DEPOSITS + 1
        assert len(await db.shard_map()) == 2


@pytest.mark.usefixtures("small_segments")
async def test_users_tokens_and_roles_of_earlier_release_stay_valid(tmp_path: Path) -> None:
    directory = shutil.copytree(Path(__file__).with_name("users-1"), tmp_path / "users")

    async with aegis.open(directory, token=ROOT) as db:
        roles = {user.name: [*map(str, user.roles)] for user in await db.users()}
    async with aegis.open(directory, token=SHOP) as db:
        assert (await db.get("prices/tea")).value == b"3"
        with pytest.raises(aegis.PermissionDenied):
            await db.put("prices/tea", "0")

    assert roles == {
        "alice": [r"admin on '\xff'"],
        "root": ["admin"],
        "shop": ["write on 'orders/'", "read on 'prices/'"],
    }
