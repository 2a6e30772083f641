"""Tests of invalid segment headers."""

import pytest

from aegis_replication.errors import CorruptRecord, InvalidArgument
from aegis_replication.storage.base import Identity
from aegis_replication.storage.segments import pack_segment_header, read_segment_header


@pytest.mark.parametrize(("offset", "expected"), [(0, "beginning with"), (20, "valid checksum"), (-1, "zero bytes")])
def test_error_names_the_damaged_part_of_a_header(offset, expected):
    header = bytearray(pack_segment_header(Identity("lab", "n1", 1), 1, 65_536))
    header[offset] ^= 1

    with pytest.raises(CorruptRecord, match=expected):
        read_segment_header("1.wal", bytes(header))


def test_cluster_name_that_overflows_the_header_is_refused():
    with pytest.raises(InvalidArgument, match="too long"):
        pack_segment_header(Identity("x" * 5_000, "n1", 1), 1, 65_536)
