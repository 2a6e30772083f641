"""Tests of the commands that take, inspect and restore backups, and of `aegis cluster recover`."""

import asyncio
import re
from random import Random

import pytest

from aegis_replication._server.local import LocalCluster
from aegis_replication._server.offline.restoring import restore
from aegis_replication.cli import exit_codes
from tests.support import variants
from tests.support.free_ports import NOBODY

pytestmark = pytest.mark.usefixtures("small_segments")


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory):
    file = tmp_path_factory.mktemp("words") / "made.backup"

    async def main() -> None:
        async with LocalCluster(3) as cluster:
            await cluster.client().put("k", "v")
            await cluster.client().backup(file)

    asyncio.run(main())
    return file


@variants.quick("words0")
@pytest.mark.parametrize("words", [("backup",), ("snapshot", "save")])
def test_backup_without_a_cluster_is_unavailable_and_leaves_no_file(aegis, tmp_path, words):
    ran = aegis(*words, str(tmp_path / "b"), "--endpoints", NOBODY, "--timeout", "0.5")  # not an hour

    assert ran.code == exit_codes.UNAVAILABLE, ran.err
    assert not list(tmp_path.iterdir())


@pytest.mark.long
def test_inspect_reports_the_contents_of_a_backup(aegis, backup):
    ran = aegis("snapshot", "inspect", str(backup), "-o", "json")

    assert ran.code == exit_codes.OK, ran.err
    facts = {name: ran.json[name] for name in ("type", "cluster", "voters", "machine", "keys", "interventions")}
    assert facts == {
        "type": "backup",
        "cluster": "local",
        "voters": ["n1", "n2", "n3"],
        "machine": "key-value",
        "keys": 1,
        "interventions": [],
    }


def test_inspect_prints_a_readable_backup_time(aegis, backup):
    ran = aegis("snapshot", "inspect", str(backup))

    assert re.search(r"^ taken +20\d\d-\d\d-\d\d \d\d:\d\d:\d\d\+00:00 *$", ran.out, re.M), ran.out


def test_inspect_reports_the_source_of_a_restored_directory(aegis, backup, tmp_path):
    restore(backup, tmp_path / "m1", cluster="new", node="m1", now_ms=1, ignore_clock=True, random=Random(1))

    ran = aegis("snapshot", "inspect", str(tmp_path / "m1"), "-o", "json")

    assert (ran.json["type"], ran.json["cluster"], ran.json["voters"]) == ("snapshot", "new", ["m1"])
    assert ran.json["interventions"] == ["restored on m1, from cluster local"]


def test_inspect_reports_where_a_backup_is_damaged(aegis, backup, tmp_path):
    bad = tmp_path / "bad"
    bad.write_bytes(backup.read_bytes()[:-1])

    ran = aegis("snapshot", "inspect", str(bad))

    assert ran.code == exit_codes.ERROR
    assert "the end of the file" in ran.err


def test_recover_rejects_missing_duplicate_and_single_voter_directories(aegis, backup, tmp_path):
    restore(backup, tmp_path / "m1", cluster="new", node="m1", now_ms=1, ignore_clock=True, random=Random(1))

    nothing = aegis("cluster", "recover", "--unsafe")
    two = aegis("cluster", "recover", str(tmp_path / "m1"), str(tmp_path / "m1"), "--unsafe")
    alone = aegis("cluster", "recover", str(tmp_path / "m1"), "--unsafe", "--yes")

    assert (nothing.code, two.code) == (exit_codes.USAGE, exit_codes.USAGE)
    assert alone.code == exit_codes.CONFLICT
    assert "already the only voter" in alone.err


@pytest.mark.long
def test_restore_follows_a_symlink_to_the_backup(aegis, backup, tmp_path):
    (tmp_path / "latest").symlink_to(backup)

    ran = aegis("restore", str(tmp_path / "latest"), "--data", str(tmp_path / "r1"), "--name", "r1", "--cluster", "new")

    assert ran.code == exit_codes.OK, ran.err


@pytest.mark.parametrize("encoding", ["utf-16", "utf-8-sig"])
def test_backup_that_powershell_saved_as_text_is_refused_with_the_cause(aegis, tmp_path, encoding):
    file = tmp_path / "text.backup"
    file.write_text("AEGISBAK" + "?" * 400, encoding=encoding)

    restored = aegis("restore", str(file), "--data", str(tmp_path / "r1"), "--name", "r1", "--cluster", "copy")

    assert "as by PowerShell's >" in restored.err
    assert "as by PowerShell's >" in aegis("snapshot", "inspect", str(file)).err
