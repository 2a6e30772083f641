"""The range of an engine's shard is stored, and is a part of its digest, so each entry format keeps its bytes."""

import json
from pathlib import Path

import pytest

from aegis_replication._core.engines.shards.machine import Range

GOLDEN = json.loads(Path(__file__).with_name("engine-range-17.json").read_text())


@pytest.mark.parametrize(("entry_format", "kept"), [(16, None), (17, (b"", None))])
def test_ranges_of_a_split_are_read_and_written_as_released(entry_format, kept):
    frozen = Range(b"\x40", b"\xc0", 3, b"\x80", entry_format, kept=kept)
    ranges, stored = [frozen, *frozen.halves()], [*map(bytes.fromhex, GOLDEN[str(entry_format)])]

    assert ([*map(Range.load, stored)], [each.dump() for each in ranges]) == (ranges, stored)
