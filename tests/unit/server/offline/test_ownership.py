"""Offline tools that root runs leave a data directory usable for its owner."""

import asyncio
import os
import shutil
from pathlib import Path
from random import Random

import pytest

from aegis_replication import LocalCluster
from aegis_replication._server.offline.ownership import keeping_node_owner, keeping_owner
from aegis_replication._server.offline.quarantine import quarantine
from aegis_replication._server.offline.recovering import recover_as_sole_voter
from aegis_replication._server.offline.recovering_shards import recover_shards
from aegis_replication._server.offline.restoring import restore
from aegis_replication.errors import StorageError
from tests.support.snapshot_requests import save_snapshot
from tests.support.stored_shards import _quick_disks, at_rest  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")

OWNER = (4321, 8765)


def give_away(directory: Path) -> Path:
    for path in (directory, *directory.rglob("*")):
        os.chown(path, *OWNER)
    return directory


def not_owned(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.rglob("*") if (path.lstat().st_uid, path.lstat().st_gid) != OWNER)


def stopped_node(root: Path, *, is_sharded: bool = False) -> Path:
    """Return the directory of one node of three, which belongs to OWNER. A backup is beside it."""

    async def write() -> None:
        async with LocalCluster(3, directory=root, seed=1, **({"shards": 1} if is_sharded else {})) as cluster:
            await (db := cluster.client()).put("key", "value")
            if is_sharded:
                await at_rest(db)
            else:
                await save_snapshot(db)
                await db.backup(root / "backup")
            await asyncio.sleep(0.2)

    run(write())
    return give_away(root / "n1")


@pytest.mark.long
def test_recovery_quarantine_and_restore_keep_the_owner(tmp_path):
    directory = stopped_node(tmp_path)

    recover_as_sole_voter(directory, now_ms=1, random=Random(1))
    assert not_owned(directory) == []

    quarantine(directory, "D", is_to_change=True)
    assert not_owned(directory) == []

    shutil.rmtree(directory)
    directory.mkdir()
    restore(
        tmp_path / "backup",
        give_away(directory),
        cluster="new",
        node="n1",
        now_ms=1,
        ignore_clock=True,
        random=Random(1),
    )
    assert not_owned(directory) == []


@pytest.mark.long
def test_recovery_of_shards_keeps_the_owner(tmp_path):
    directory = stopped_node(tmp_path, is_sharded=True)

    recover_shards([directory], now_ms=1, random=Random(1))

    assert not_owned(directory) == []


@pytest.mark.parametrize(("creator", "left"), [(OWNER, []), ((0, 0), ["identity", "new"])], ids=["user", "root"])
def test_node_that_root_runs_hands_over_its_files_only_if_a_user_created_it(tmp_path, creator, left):
    (give_away(tmp_path) / "identity").touch()
    os.chown(tmp_path / "identity", *creator)

    with keeping_node_owner(str(tmp_path)):
        (tmp_path / "new").touch()

    assert not_owned(tmp_path) == left


def test_failed_tool_hands_over_its_files_and_those_of_a_killed_one_but_no_others(tmp_path):
    (directory := tmp_path / "data").mkdir()
    give_away(directory)
    for path in (tmp_path / "outside", tmp_path / "linked", directory / "identity", directory / "notes"):
        path.touch()
    (directory / "log").mkdir()
    (directory / "log/symbolic").symlink_to(tmp_path / "outside")
    (directory / "log/hard").hardlink_to(tmp_path / "linked")

    def fail() -> None:
        with keeping_owner(directory):
            (directory / "new").touch()
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fail()

    assert not_owned(tmp_path) == ["hard", "linked", "notes", "outside", "symbolic"]


def test_version_of_sqlite_that_root_has_stored_is_handed_over(tmp_path):
    (directory := tmp_path / "data").mkdir()
    give_away(directory)
    (directory / "sqlite-version").touch()

    with keeping_owner(directory):
        pass

    assert not_owned(directory) == []


def test_refused_change_of_the_owner_names_the_remedy(tmp_path, monkeypatch):
    def refuse(*_):
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "fchown", refuse)

    with pytest.raises(StorageError, match="chown -R 4321:8765"), keeping_owner(give_away(tmp_path)):
        (tmp_path / "identity").touch()


@pytest.mark.long
def test_restore_into_a_missing_directory_gives_it_the_owner_of_its_parent(tmp_path):
    stopped_node(tmp_path)
    (home := tmp_path / "home").mkdir()
    (give_away(home) / "log").touch()

    restore(
        tmp_path / "backup",
        f"{home}/new/data/",
        cluster="new",
        node="n1",
        now_ms=1,
        ignore_clock=True,
        random=Random(1),
    )

    assert not_owned(home) == ["log"]
    assert not_owned(home / "new") == []


def test_new_directory_in_a_shared_one_stays_with_root(tmp_path):
    give_away(tmp_path).chmod(0o1777)

    with keeping_owner(tmp_path / "data"):
        (tmp_path / "data").mkdir()

    assert not_owned(tmp_path) == ["data"]
