"""The clock of deadlines and leases goes on while the machine sleeps."""

import sys
import time

import pytest

from aegis_replication._base import clock


@pytest.mark.parametrize(("platform", "name"), [("linux", "CLOCK_BOOTTIME"), ("darwin", "CLOCK_MONOTONIC_RAW")])
def test_the_clock_is_the_one_that_goes_on_in_sleep(monkeypatch: pytest.MonkeyPatch, platform: str, name: str) -> None:
    monkeypatch.setattr(sys, "platform", platform)
    monkeypatch.setattr(time, name, 77, raising=False)
    monkeypatch.setattr(time, "clock_gettime", {77: 5.0}.__getitem__)

    assert clock._choose_clock()() == 5.0


def test_a_system_that_refuses_that_clock_gives_its_monotonic_one(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_clock: int) -> float:
        raise OSError("not here")

    monkeypatch.setattr(time, "clock_gettime", refuse)

    assert clock._choose_clock() is time.monotonic
