"""The stored verdicts on replicas that differ keep their meaning and their encoding."""

from contextlib import closing

import pytest

from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.storage.records import HardStateBody, encode_body
from tests.golden.archives import unpack
from tests.golden.make_verdicts import STATES

pytestmark = pytest.mark.usefixtures("small_segments")


def test_stored_log_gives_each_group_its_last_verdict(tmp_path):
    with closing(DirectoryStorage.open(unpack("verdicts-16", "data", tmp_path))) as storage:
        found = storage.recover()

    assert {group: each.hard_state for group, each in found.items()} == STATES


def test_the_same_verdicts_are_written_with_the_stored_bytes(tmp_path):
    log = b"".join(each.read_bytes() for each in unpack("verdicts-16", "data", tmp_path).glob("log/*.wal"))

    bodies = [encode_body(HardStateBody.of(group, state)) for group, state in STATES.items() if state.verdict]

    assert [body for body in bodies if body not in log] == []
