"""The stored directories and backups of storage engines open whole, and only with a machine that can continue them."""

import tarfile
from pathlib import Path
from zlib import crc32

import pytest

import aegis_replication as aegis
from tests.golden.make_engine_transactions import COUNTS, ENGINES
from tests.golden.make_engines import COUNT
from tests.support.engine_steps import shards_of
from tests.support.own_machines import Add as AddLine
from tests.support.own_machines import Journal
from tests.support.storage_engines import Add, Count, SqliteTally, Tally


def extracted(root, name, archive="engines-1.tar.xz"):
    with tarfile.open(Path(__file__).with_name(archive)) as opened:
        opened.extractall(root, (each for each in opened if each.name.startswith(f"./{name}")), filter="data")
    return root / name


def of_kind(base, kind):
    return type("Renamed", (base,), {"kind": kind})


async def assert_refused_unchanged(path, machine, text):
    def checksums():
        return {each: crc32(each.read_bytes()) for each in path.rglob("*") if each.is_file() and each.name != "lock"}

    before = checksums()
    with pytest.raises(aegis.ConfigError, match=text):
        await aegis.open(path, state_machine=machine).__aenter__()
    assert checksums() == before


@pytest.mark.parametrize(("name", "engine"), [("plain", Tally), ("plain", SqliteTally), ("transactional", SqliteTally)])
@pytest.mark.parametrize("is_backup", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_an_engine_continues_from_stored_files_and_may_become_transactional(name, engine, is_backup, tmp_path):
    path = extracted(tmp_path, name)
    if is_backup:
        await aegis.restore(path.with_suffix(".backup"), path := tmp_path / "restored", cluster="new")
    for added in (1, 2):
        async with aegis.open(path, state_machine=engine) as db:
            assert await db.call(Add()) == COUNT + added


@pytest.mark.parametrize("name", ENGINES)
async def test_an_engine_resolves_its_stored_transactions(name, tmp_path):
    path = extracted(tmp_path, name, "engine-transactions-12.tar.xz")
    async with aegis.open(path, state_machine=ENGINES[name], timeout=60) as db:
        assert [await db.query(Count(), shard=each) for each in await shards_of(db)] == COUNTS


@pytest.mark.parametrize("archive", ["machines-1.tar.xz", "machine-shards-1.tar.xz"])
async def test_an_engine_refuses_the_files_of_a_released_machine(archive, tmp_path):
    await assert_refused_unchanged(extracted(tmp_path, "", archive), of_kind(Tally, "accounts"), "isn't a StorageEng")


@pytest.mark.parametrize("is_backup", [False, True])
async def test_an_engine_refuses_the_log_or_snapshot_of_a_released_machine(is_backup, tmp_path):
    async with aegis.open(path := tmp_path / "data", state_machine=Journal()) as db:
        await db.call(AddLine(b"a", b"b"))
        await db.backup(tmp_path / "backup")
    if is_backup:
        await aegis.restore(tmp_path / "backup", path := tmp_path / "restored", cluster="new")
    with pytest.raises(aegis.ConfigError, match="isn't a StorageEngine"):
        await aegis.open(path, state_machine=of_kind(Tally, "journal")).__aenter__()
    async with aegis.open(path, state_machine=Journal()) as db:
        await db.call(AddLine(b"a", b"c"))


async def test_a_released_machine_refuses_the_files_of_an_engine(tmp_path):
    machine = aegis.PerReplica(lambda replica: of_kind(Journal, "tally")())
    await assert_refused_unchanged(extracted(tmp_path, "plain"), machine, "the data of a StorageEngine")
