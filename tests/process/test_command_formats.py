"""The entry format of a directory whose node an `aegis` command starts."""

import asyncio
import json

import pytest

import aegis_replication as aegis
from aegis_replication._base.shared_files import SharedFiles
from aegis_replication._core.consensus import membership
from aegis_replication._core.consensus.changes import raise_format
from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.keys.ticking import Ticker
from aegis_replication._server.shared_notes import Notes, write_notes
from aegis_replication.cli.main import main
from aegis_replication.cli.target import Target
from aegis_replication.log import FORMAT_HIGHEST, FORMAT_PREVIOUS, FORMAT_UPDATES
from aegis_replication.storage.inspection import Inspection
from tests.golden.test_golden_nodes import unpack


async def count_start(directory, **options):
    """Open a directory and count that. Raises IncompatibleVersion if it has a format above `format_highest`."""
    async with aegis.open(directory, timeout=60, **options) as db:
        return await db.increment("starts")


async def run_command(directory, *words):
    """Run a command on a directory, and return its exit code."""
    return await asyncio.to_thread(main, [*words, "--directory", str(directory), "--timeout", "60"])


def formats_in(directory):
    """Return the entry formats in the logs of a directory."""
    with Inspection(directory) as inspection:
        return {entry.format for group in inspection.groups().values() for entry in group.entries}


@pytest.fixture(params=["keys", "shards"])
def old(request, tmp_path):
    """A directory of an early release."""
    unpack("nodes-61251a93.tar.xz", tmp_path, f"./{request.param}")
    return tmp_path / request.param


async def test_backup_keeps_an_old_entry_format(old, tmp_path):
    before = formats_in(old)

    assert await run_command(old, "backup", str(tmp_path / "backup")) == 0

    assert max(formats_in(old)) == max(before) < FORMAT_PREVIOUS


@pytest.mark.parametrize("is_restored", [False, True])
async def test_reading_command_hides_an_ended_key_and_keeps_an_old_entry_format(
    is_restored, tmp_path, monkeypatch, capfd
):
    directory = tmp_path / "data"
    with monkeypatch.context() as as_old_release:
        as_old_release.setattr(Raft, "format_limit", FORMAT_UPDATES)
        as_old_release.setattr(
            membership, "raise_format", lambda now, infos, _: raise_format(now, infos, FORMAT_UPDATES)
        )
        async with aegis.open(directory, timeout=60) as db:
            await db.put("kept", "value")
            as_old_release.setattr(Ticker, "advance", lambda ticker: None)
            await db.put("ended", "value", ttl=0.001)
            await db.backup(tmp_path / "backup")
    if is_restored:
        await aegis.restore(tmp_path / "backup", directory := tmp_path / "restored", cluster="new")

    assert await run_command(directory, "export") == 0

    assert [json.loads(line)["key"] for line in capfd.readouterr().out.splitlines()] == ["kept"]
    assert max(formats_in(directory)) == FORMAT_UPDATES


@pytest.mark.parametrize("has_reader", [False, True])
async def test_writing_command_refuses_to_lock_out_an_application_with_an_old_format_highest(has_reader, old, capfd):
    (files := SharedFiles(str(old))).make_folder()
    write_notes(files, Notes(format_highest=FORMAT_UPDATES))

    async with Target(directory=str(old), timeout=60).connect() as reader:
        if has_reader:
            await reader.count()
        assert await run_command(old, "kv", "put", "key", "value") != 0

    assert "first start it once with this release" in capfd.readouterr().err
    assert max(formats_in(old)) < FORMAT_PREVIOUS


async def test_writing_command_raises_the_entry_format_only_to_that_of_the_previous_release(old):
    assert await run_command(old, "kv", "put", "key", "value", "--ttl", "600") == 0

    assert await count_start(old, format_highest=FORMAT_PREVIOUS) == 1


@pytest.mark.parametrize("options", [{}, {"shards": 2}], ids=["one", "shards"])
async def test_application_that_joins_a_commands_node_raises_the_entry_format(tmp_path, options):
    await count_start(tmp_path, format_highest=FORMAT_PREVIOUS, **options)

    async with Target(directory=str(tmp_path), timeout=60).connect() as command:
        assert (await command.members()).format == FORMAT_PREVIOUS
        async with aegis.open(tmp_path, shared=True, timeout=60) as db:
            async with asyncio.timeout(60):
                while (await db.members()).format == FORMAT_PREVIOUS:
                    await db.increment("rounds")

            assert (await db.members()).format == FORMAT_HIGHEST


async def test_application_that_replaces_a_commands_node_can_hold_the_entry_format_back(tmp_path):
    await count_start(tmp_path, format_highest=FORMAT_PREVIOUS)

    async with Target(directory=str(tmp_path), timeout=60).connect() as command:
        await command.members()

        assert await count_start(tmp_path, shared=True, format_highest=FORMAT_PREVIOUS) == 2
