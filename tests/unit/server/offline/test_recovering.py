"""Tests of recovery from a lost majority: one survivor continues alone, with a new incarnation."""

import asyncio
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from aegis_replication._core.consensus.configuration import make_configuration
from aegis_replication._server.local import LocalCluster
from aegis_replication._server.local import open as open_database
from aegis_replication._server.offline import recovering
from aegis_replication._server.offline.recovering import best_survivor, read_survivor, recover_as_sole_voter
from aegis_replication.cli.recover import _warn_of_data_loss
from aegis_replication.errors import ChangeRefused, CorruptRecord, DirectoryInUse, IncompatibleVersion
from aegis_replication.log import (
    FORMAT_HIGHEST,
    EntryId,
    HardState,
    Kind,
    LogWrite,
    SnapshotMeta,
    make_entry,
)
from aegis_replication.storage.base import Identity
from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.storage.inspection import Inspection
from tests.support import variants

pytestmark = pytest.mark.usefixtures("small_segments")

NOW_MS = 1_790_000_000_000


async def lose_a_majority(root: Path, *, written: int = 30, threshold: int = 1000) -> None:
    """Let one node lag, then stop all nodes."""
    async with LocalCluster(3, directory=root, snapshot_threshold=threshold, seed=1) as cluster:
        database = cluster.client(timeout=60.0)
        await database.put("first", "1")
        await until_raised(cluster)
        late = next(name for name in cluster.nodes if name != cluster.leader)
        await cluster.kill(late)
        (root / "late").write_text(late)
        for number in range(written):
            await database.put(f"key/{number:03}", f"value {number}")


async def until_raised(cluster: LocalCluster) -> None:
    """Wait until all nodes write the newest format, so that the test doesn't depend on the order of connections."""
    for _ in range(6_000):
        if all(node.replica().raft.configuration.format == FORMAT_HIGHEST for node in cluster.nodes.values()):
            return
        await asyncio.sleep(0.01)
    raise AssertionError("hung: not all write the newest format")


@pytest.fixture(params=[1000, 10], ids=["all in the log", "with snapshots"])
def root(request, tmp_path) -> Path:
    asyncio.run(lose_a_majority(tmp_path, threshold=request.param))
    return tmp_path


def recovered(directory: Path, seed: int = 1):
    return recover_as_sole_voter(directory, now_ms=NOW_MS, random=Random(seed))


@pytest.mark.long
def test_best_survivor_is_not_the_lagging_node(root):
    late = (root / "late").read_text()

    survivors = {name: read_survivor(root / name) for name in ("n1", "n2", "n3")}

    assert best_survivor(survivors.values()).node != late
    assert survivors[late].last == min(each.last for each in survivors.values())
    assert {each.voters for each in survivors.values()} == {("n1", "n2", "n3")}


@pytest.mark.long
def test_logs_from_before_and_after_a_recovery_are_not_compared(root):
    recovered(root / "n1")

    with pytest.raises(ChangeRefused, match="one predates a recovery"):
        best_survivor(read_survivor(root / name) for name in ("n1", "n2", "n3"))


def test_read_survivor_ignores_a_log_superseded_by_a_snapshot(tmp_path) -> None:
    """The node crashed after renaming the snapshot and before noting it in the log, so it starts from the snapshot."""
    before, since = make_configuration(["n1", "n2"]).encode(), make_configuration(["n1", "n4"]).encode()
    storage = DirectoryStorage.open(tmp_path / "n1", Identity("c", "n1", 7))
    storage.recover()
    entries = [make_entry(1, 1, 1, Kind.CONFIGURATION, before)]
    entries += [make_entry(1, 1 if index <= 40 else 3, index, Kind.NO_OP, b"") for index in range(2, 61)]
    storage.write([LogWrite(1, 1, HardState(4), tuple(entries))], durable=True)
    save = storage.snapshots.create(1, SnapshotMeta(2, 50, 50, since, 45))
    save.write(b"state")
    save.finish()
    storage.close()

    survivor = read_survivor(tmp_path / "n1")

    assert (survivor.last, survivor.voters) == (EntryId(2, 50), ("n1", "n4"))


@variants.quick("complete-piece")
@pytest.mark.parametrize("damaged_byte", [0, 500], ids=["head", "piece"])
@pytest.mark.parametrize("log", ["complete", "shortened", "superseded"])
def test_only_a_complete_log_replaces_a_damaged_snapshot(tmp_path, log, damaged_byte) -> None:
    members = make_configuration(["n1", "n2"]).encode()
    storage = DirectoryStorage.open(tmp_path, Identity("c", "n1", 7))
    storage.recover()
    entries = (make_entry(1, 1, 1, Kind.CONFIGURATION, members), make_entry(1, 1, 2, Kind.NO_OP, b""))
    storage.write([LogWrite(1, 1, HardState(2), entries)], durable=True)
    meta = SnapshotMeta(2 if log == "superseded" else 1, 2, 2, members, 1)
    save = storage.snapshots.create(1, meta)
    save.write(bytes(1000))
    save.finish()
    if log != "superseded":
        storage.write([LogWrite(1, 2, snapshot=meta, forget_below=2 if log == "shortened" else 1)], durable=True)
    storage.close()
    with Path(storage.snapshots.path_of(1, meta.id)).open("r+b") as file:
        file.seek(damaged_byte)
        file.write(b"?")

    if log == "complete":
        assert recovered(tmp_path).last_index == 2
        assert read_survivor(tmp_path).voters == ("n1",)
    else:
        with pytest.raises(CorruptRecord):
            recovered(tmp_path)


@pytest.mark.long
def test_recovered_survivor_runs_alone_with_its_data(root):
    best = best_survivor(read_survivor(root / name) for name in ("n1", "n2", "n3"))

    done = recovered(Path(best.directory))

    async def main():
        async with open_database(best.directory, node_id=best.node, cluster="local") as database:
            await database.put("later", "x")
            return await database.count(), database.node.status()

    count, status = asyncio.run(main())
    group = status["groups"]["1"]
    assert (count, group["role"], group["voters"]) == (32, "leader", [best.node])
    assert status["incarnation"] == done.incarnation
    assert done.removed == tuple(name for name in ("n1", "n2", "n3") if name != best.node)
    audit = group["interventions"]
    assert [(each["what"], each["node"], each["index"], each["replaced_origin"]) for each in audit] == [
        ("recovered", best.node, best.last_index, best.origin)
    ]
    with Inspection(best.directory) as inspection:
        assert not [each for each in inspection.verify() if each.severity == "damage"]


@pytest.mark.long
def test_recovery_raises_the_directory_format_version(root):
    recovered(root / "n1")

    with Inspection(root / "n1") as inspection:
        identity = inspection.identity
    assert (identity.format_version, identity.log_incarnation != identity.incarnation) == (2, True)


@pytest.mark.long
def test_recovery_keeps_the_entry_format(root):
    """The format never decreases, because the log's entries were written by its rules."""
    before = look_format(root / "n1")
    recovered(root / "n1")

    assert (before, look_format(root / "n1")) == (FORMAT_HIGHEST, FORMAT_HIGHEST)
    with Inspection(root / "n1") as inspection:
        assert inspection.groups()[1].entries[-1].format == FORMAT_HIGHEST


@pytest.mark.long
def test_recovery_rejects_a_newer_entry_format(root, monkeypatch):
    monkeypatch.setattr("aegis_replication.log.frames.FORMAT_HIGHEST", FORMAT_HIGHEST - 1)

    with pytest.raises(IncompatibleVersion, match=f"format {FORMAT_HIGHEST}.*supports 1 to {FORMAT_HIGHEST - 1}"):
        recovered(root / "n1")


def look_format(directory: Path) -> int:
    with Inspection(directory) as inspection:
        return recovering.configuration_of(inspection.groups()[1]).format


@pytest.mark.long
def test_audit_record_and_the_data_survive_restarts(root):
    recovered(root / "n1")

    async def start() -> tuple[int, list]:
        async with open_database(root / "n1", node_id="n1", cluster="local") as database:
            status = database.node.status()["groups"]["1"]
            return await database.count(), status["interventions"]

    first, second = asyncio.run(start()), asyncio.run(start())

    assert first == second
    assert len(second[1]) == 1


@pytest.mark.long
def test_recovery_gives_the_survivor_a_new_incarnation(root):
    before = read_survivor(root / "n1")
    with Inspection(root / "n1") as inspection:
        old = inspection.identity

    recovered(root / "n1")

    with Inspection(root / "n1") as inspection:
        new = inspection.identity
    assert new.incarnation != old.incarnation
    assert new.log_incarnation == old.incarnation, "the log's checksums are made with it"
    assert read_survivor(root / "n1").last > before.last


@pytest.mark.long
def test_interrupted_recovery_can_be_repeated(root, monkeypatch):
    def break_(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(DirectoryStorage, "write", break_)
    with pytest.raises(KeyboardInterrupt):
        recovered(root / "n1", seed=1)
    monkeypatch.undo()
    between = read_survivor(root / "n1")

    done = recovered(root / "n1", seed=2)

    assert between.voters == ("n1", "n2", "n3")
    assert read_survivor(root / "n1").voters == ("n1",)
    assert done.removed == ("n2", "n3")


@pytest.mark.long
def test_recovery_that_is_repeated_after_a_torn_write_supersedes_the_old_cluster(root, monkeypatch):
    write = DirectoryStorage.write

    def write_only_the_hard_state(storage, writes, **options):
        write(storage, [LogWrite(each.group, 0, hard_state=each.hard_state) for each in writes], **options)
        raise KeyboardInterrupt

    old_origin = int(read_survivor(root / "n1").origin, 16)
    monkeypatch.setattr(DirectoryStorage, "write", write_only_the_hard_state)
    with pytest.raises(KeyboardInterrupt):
        recovered(root / "n1", seed=1)
    monkeypatch.undo()

    recovered(root / "n1", seed=2)

    with closing(DirectoryStorage.open(root / "n1")) as storage:
        (found,) = storage.recover().values()
    assert recovering.configuration_of(found).superseded_origins == (old_origin,)


@pytest.mark.long
def test_recovery_rejects_a_running_node(root):
    async def main():
        async with LocalCluster(3, directory=root):
            with pytest.raises(DirectoryInUse):
                recovered(root / "n1")

    asyncio.run(main())


@pytest.mark.long
def test_recovery_rejects_a_node_that_is_already_the_only_voter(root):
    recovered(root / "n1")

    with pytest.raises(ChangeRefused, match="already the only voter: start it"):
        recovered(root / "n1")


@pytest.mark.parametrize(
    ("joins", "named", "origin"), [(False, 5, 5), (True, 0, 0), (False, 0, 5)], ids=["named", "joined", "cluster id"]
)
async def test_unfinished_copy_of_a_former_only_voter_can_be_recovered(tmp_path, capsys, joins, named, origin):
    """It elects nobody, so the advice to start it would lead nowhere."""
    old = make_configuration(["n1"], incarnations={"n1": named} if named else {}, origin=named)
    first = make_entry(1, 1, 1, Kind.CONFIGURATION, old.encode(), stamp=1)
    with closing(DirectoryStorage.open(tmp_path, Identity("aegis", "n1", 9, joins=joins))) as storage:
        storage.recover()
        storage.write([LogWrite(1, 0, HardState(3, None, origin), (first,))], durable=True)

    _warn_of_data_loss(read_survivor(tmp_path))
    recovered(tmp_path)

    assert "Later entries that only the other members had are lost" in capsys.readouterr().err
    async with open_database(tmp_path, node_id="n1") as database:
        assert await database.put("owner", "ada")


def test_read_survivor_rejects_a_node_that_was_never_a_member(tmp_path):
    storage = DirectoryStorage.open(tmp_path / "n9", Identity("local", "n9", 9, joins=True))
    storage.close()

    with pytest.raises(ChangeRefused, match="never a member"):
        read_survivor(tmp_path / "n9")


@pytest.mark.long
def test_configuration_of_returns_the_latest_logged_voters(root):
    with Inspection(root / "n1") as inspection:
        found = inspection.groups()[1]

    configuration = recovering.configuration_of(found)

    assert configuration.voters == ("n1", "n2", "n3")
