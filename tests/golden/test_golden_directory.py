"""Tests that data directories of every format version still open with the same contents."""

import json
import shutil
from pathlib import Path

import pytest

from aegis_replication.log import FORMAT_HIGHEST, FORMAT_LOWEST, EntryId, Kind, LogWrite, make_entry
from aegis_replication.storage.base import FORMAT_VERSION
from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.storage.inspection import Inspection
from tests.golden.make_directory import IDENTITY, RENEWED, SHARDED, show
from tests.support import variants

HERE = Path(__file__).parent
VERSIONS = sorted(HERE.glob("directory-*[0-9]"))
# In a directory of format 1; those of format 1 are in directory-1.
FRAMES = sorted(HERE.glob("frames-*[0-9]"), key=lambda path: int(path.name.removeprefix("frames-")))
GOLDEN = [*VERSIONS, *FRAMES]


def test_every_directory_format_has_a_golden_directory() -> None:
    assert [path.name for path in VERSIONS] == [f"directory-{version}" for version in range(1, FORMAT_VERSION + 1)]


def test_every_frame_format_has_a_golden_directory() -> None:
    later = range(FORMAT_LOWEST + 1, FORMAT_HIGHEST + 1)
    assert [path.name for path in FRAMES] == [f"frames-{format}" for format in later]


@variants.quick("frames-3")
@pytest.mark.parametrize("golden", GOLDEN, ids=lambda path: path.name)
def test_golden_directory_opens_with_expected_contents(golden: Path, tmp_path: Path) -> None:
    expected = json.loads(golden.with_suffix(".json").read_text())
    data = tmp_path / "data"
    shutil.copytree(golden, data)

    identities = {"directory-2": RENEWED, "directory-3": SHARDED, "directory-4": SHARDED.with_objects()}
    identity = identities.get(golden.name, IDENTITY)
    storage = DirectoryStorage.open(data, identity)
    found = storage.recover()

    assert {str(group): show(of) for group, of in found.items()} == expected
    assert storage.identity == identity
    assert list(storage.snapshots.pieces(9, EntryId(9, 50))) == [b"first piece", b"second piece of 50"]

    last = found[1].entries[-1].index
    storage.write([LogWrite(1, 1, entries=(make_entry(1, 999, last + 1, Kind.NO_OP, b""),))], durable=True)
    while storage.maintain():
        pass
    storage.close()
    with Inspection(data) as inspection:
        assert inspection.verify() == []
        assert inspection.groups()[1].entries[-1].id == EntryId(999, last + 1)


@variants.quick("frames-4")
@pytest.mark.parametrize("golden", GOLDEN, ids=lambda path: path.name)
def test_a_golden_directory_has_every_kind_of_record(golden: Path, tmp_path: Path) -> None:
    data = tmp_path / "data"
    shutil.copytree(golden, data)

    with Inspection(data) as inspection:
        records = list(inspection.records())
        findings = inspection.verify()

    later = {"gone"} if golden.name in ("directory-3", "directory-4") else set()
    assert {record.type for record in records} == {"frame", "hard_state", "base", "mark", "first", "end", *later}
    assert {record.kind for record in records} >= {"commands", "no_op", "configuration", "control"}
    assert any(record.carried for record in records)
    assert [finding.severity for finding in findings] == ["torn"]
