"""The downtime of a sole node whose boot is unknown, or whose file of clocks is unreadable."""

from unittest.mock import Mock

import msgspec
import pytest

from aegis_replication._base import clock
from aegis_replication._core.replica.downtime import Downtime, Reading
from aegis_replication._server.node.clock_file import load_downtime, save_downtime
from aegis_replication.storage.memory import MemoryStorage


@pytest.mark.parametrize(
    ("boots", "passed_ms", "downtime_ms"),
    [(("", ""), 5, 5), (("a", ""), 5, 5), (("", ""), 900, 100), (("", ""), -5, 100), (("a", "b"), 5, 100)],
)
def test_monotonic_clock_bounds_the_downtime_unless_a_reboot_is_certain(monkeypatch, boots, passed_ms, downtime_ms):
    monkeypatch.setattr(clock, "boot_id", lambda: boots[0])
    save_downtime(storage := Mock(MemoryStorage), Downtime({1: Reading(1, 1_000, 7_000, 0)}))
    monkeypatch.setattr(clock, "boot_id", lambda: boots[1])
    monkeypatch.setattr(clock, "now_ms", lambda: 1_000 + passed_ms)

    downtime = load_downtime(storage, 7_100, has_remote_clients=False)

    assert clock.now_ms() - downtime.readings[1].at_ms == downtime_ms


def test_unreadable_file_counts_as_empty_although_the_error_is_no_value_error(monkeypatch):
    monkeypatch.setattr(msgspec.json, "decode", Mock(side_effect=msgspec.MsgspecError("Input data was truncated")))

    downtime = load_downtime(Mock(MemoryStorage, clocks=b""), 7_100, has_remote_clients=False)

    assert downtime.readings == {}
