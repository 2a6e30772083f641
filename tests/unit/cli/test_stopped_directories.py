"""Tests of `aegis wal` and `aegis snapshot` on the directories of stopped nodes, intact and damaged."""

import asyncio
import json
from pathlib import Path

import pytest

from aegis_replication._server.local import LocalCluster
from aegis_replication.cli import exit_codes
from aegis_replication.storage.flush_note import FLUSH_NOTE_OFFSET
from tests.support import variants
from tests.support.copies import compare_replicas

pytestmark = pytest.mark.usefixtures("small_segments")

MARKER = b"a value that is easy to find"


def is_settled(cluster: LocalCluster, root: Path) -> bool:
    """Return whether all nodes have applied the same entries, and n1 has saved a snapshot."""
    applied = {node.replica().applied for node in cluster.nodes.values()}
    return len(applied) == 1 and any((root / "n1" / "snapshots").glob("*.snap"))


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directories of a cluster of three, stopped, with a few keys in log and snapshot."""
    root = tmp_path_factory.mktemp("stopped")

    async def write() -> None:
        async with LocalCluster(3, directory=root, snapshot_threshold=20, trailing_entries=5) as cluster:
            database = cluster.client()
            for number in range(50):
                await database.put(f"key/{number:02}", f"value {number}")
            await database.put(b"key/\xff", MARKER)
            async with asyncio.timeout(60.0):
                while not is_settled(cluster, root):  # noqa: ASYNC110  # nothing says when a snapshot is saved
                    await asyncio.sleep(0)

    asyncio.run(write())
    return root


@pytest.fixture
def directory(written: Path, tmp_path: Path) -> Path:
    """A copy of one node's directory."""
    target = tmp_path / "n1"
    for path in sorted((written / "n1").rglob("*")):
        copy = target / path.relative_to(written / "n1")
        if path.is_file():
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(path.read_bytes())
    return target


@pytest.mark.long
def test_wal_verify_accepts_an_intact_log(aegis, directory):
    ran = aegis("wal", "verify", str(directory), "-o", "json")

    assert ran.code == exit_codes.OK, ran.err
    assert (ran.json["node"], ran.json["damaged"], ran.json["findings"]) == ("n1", False, [])
    assert ran.json["records"] > 3


@pytest.mark.long
def test_wal_dump_prints_records_in_order_and_supports_paging(aegis, directory):
    all_records = [json.loads(line) for line in aegis("wal", "dump", str(directory), "-o", "jsonl").out.splitlines()]

    part = aegis("wal", "dump", str(directory), "--first", "1", "--limit", "2", "-o", "json").json
    assert part == all_records[1:3]
    indexes = [record["index"] for record in all_records if record["kind"] == "commands" and not record["carried"]]
    assert indexes == sorted(indexes)
    assert "commands" in aegis("wal", "dump", str(directory)).out


@pytest.mark.long
def test_wal_verify_reports_damage_and_exits_with_code_1(aegis, directory):
    segment = next(path for path in (directory / "log").iterdir() if MARKER in path.read_bytes())
    segment.write_bytes(segment.read_bytes().replace(MARKER, MARKER.upper()))

    ran = aegis("wal", "verify", str(directory), "-o", "json")

    assert ran.code == exit_codes.ERROR, ran.out
    assert ran.json["damaged"] is True, ran.out
    assert ran.json["findings"][0]["path"] == str(segment)
    table = aegis("wal", "verify", str(directory)).out
    assert "checksum" in table
    assert str(segment) in table


def test_snapshot_dump_prints_keys_in_the_import_format(aegis, directory):
    (listed,) = aegis("snapshot", "list", str(directory), "-o", "json").json

    lines = [json.loads(line) for line in aegis("snapshot", "dump", str(directory), "-o", "jsonl").out.splitlines()]

    assert lines[0]["key"] == "key/00"
    assert lines[0]["value"] == "value 0"
    assert len(lines) >= 10  # 20 commands, some of which may have come twice
    assert aegis("snapshot", "dump", listed["path"], "-o", "json").json == lines
    assert "key/00" in aegis("snapshot", "dump", str(directory)).out


@pytest.mark.long
def test_damaged_snapshot_gives_a_one_line_error(aegis, directory):
    (listed,) = aegis("snapshot", "list", str(directory), "-o", "json").json
    file = Path(listed["path"])
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(data)

    ran = aegis("snapshot", "dump", str(file))

    assert ran.code == exit_codes.ERROR
    assert f"{file}: damaged at byte" in ran.err
    assert ran.err.count("\n") == 1


def test_snapshot_dump_says_that_a_file_is_a_backup(aegis):
    ran = aegis("snapshot", "dump", str(Path(__file__).parents[2] / "golden" / "shards-2.backup"))

    assert ran.code == exit_codes.USAGE
    assert "is a backup, not a snapshot: use `aegis snapshot inspect`" in ran.err


@variants.quick("words3")
@pytest.mark.parametrize("words", [("wal", "dump"), ("wal", "verify"), ("snapshot", "list"), ("snapshot", "dump")])
def test_path_that_is_not_a_data_directory_gives_a_one_line_error(aegis, tmp_path, words):
    ran = aegis(*words, str(tmp_path))

    assert ran.code == exit_codes.ERROR
    assert str(tmp_path) in ran.err
    assert ran.err.count("\n") == 1


def test_compare_copies_finds_replicas_of_one_cluster_equal(written):
    copies = compare_replicas({node: written / node for node in ("n1", "n2", "n3")})

    assert copies.equal, copies
    assert len(copies.digests) == 3


def test_compare_copies_detects_a_missing_write(written, directory):
    """The log is cut in the middle of the last commands, and lacks its flush note, as after a torn write."""
    segment = next(path for path in (directory / "log").iterdir() if MARKER in path.read_bytes())
    data = bytearray(segment.read_bytes())
    data[FLUSH_NOTE_OFFSET] ^= 0xFF
    start = data.index(MARKER)
    segment.write_bytes(data[:start] + bytes(len(data) - start))

    copies = compare_replicas({"n1": directory, "n2": written / "n2", "n3": written / "n3"})

    assert copies.reached["n1"] < copies.index
    assert not copies.equal


def test_wal_verify_reports_a_missing_segment(aegis, directory):
    (directory / "log" / "0000000001.wal").unlink()

    ran = aegis("wal", "verify", str(directory), "-o", "json")

    assert ran.code == exit_codes.ERROR
    assert ran.json["damaged"] is True
    assert "no such file" in ran.json["findings"][0]["message"]
