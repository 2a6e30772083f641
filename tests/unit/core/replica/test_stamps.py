"""Tests that entry timestamps advance steadily when a leader's wall clock jumps."""

import pytest

from aegis_replication._core.replica.stamps import LEAP_CONFIRM_MS, LEAP_MS, SteadyWallClock
from aegis_replication.events import ClockLeapt
from tests.support import variants
from tests.support.group_lab import GroupLab

HOUR_MS = 3_600_000


def stamped_ms(cluster: GroupLab, leader: str) -> int:
    """Return the timestamp of a command that `leader` appends now."""
    cluster.put(leader, b"k", b"v")
    cluster.run()
    return cluster.replica(leader).raft.log.last_stamp >> 16


@variants.quick("-3600000")
@pytest.mark.parametrize("leap_ms", [HOUR_MS, -HOUR_MS, 50 * 365 * 24 * HOUR_MS])
def test_brief_clock_jump_does_not_affect_entry_timestamps(leap_ms: int) -> None:
    cluster = GroupLab()
    leader = cluster.elect()
    before = stamped_ms(cluster, leader)

    cluster.ahead_ms[leader] = leap_ms
    cluster.pass_time(2_000)
    meanwhile = stamped_ms(cluster, leader)
    cluster.ahead_ms[leader] = 0
    cluster.pass_time(2_000)

    assert [meanwhile - before, stamped_ms(cluster, leader) - before] == [2_000, 4_000]


@pytest.mark.long
def test_timestamps_advance_when_leaders_clock_is_behind_the_log() -> None:
    """The previous leader started with a wrong clock, which can't be detected."""
    wrong = GroupLab().elect()
    cluster = GroupLab()
    cluster.ahead_ms[wrong] = HOUR_MS
    assert cluster.elect() == wrong
    stamps, times = [stamped_ms(cluster, wrong)], [cluster.now_ms]

    cluster.cut.add(wrong)
    leader = cluster.elect()
    for pause_ms in (0, 1_000, 10, 10, 10, 3_000):
        cluster.pass_time(pause_ms)
        stamps.append(stamped_ms(cluster, leader))
        times.append(cluster.now_ms)

    passed = [(later - stamps[0], now - times[0]) for later, now in zip(stamps[1:], times[1:], strict=True)]
    assert stamps[0] > HOUR_MS
    assert passed[-1][1] > 4_000
    delay_ms = 200  # until a follower knows an entry to be committed, and with it the time
    assert all(0.85 * (real - delay_ms) <= shown <= real for shown, real in passed)


def test_lasting_clock_jump_is_adopted_and_reported() -> None:
    clock, told = SteadyWallClock(), []

    def pass_time(since_ms: int, ahead_ms: int) -> int:
        """Return the clock's time after another 61 seconds."""
        for now_ms in range(since_ms, since_ms + int(LEAP_CONFIRM_MS) + 1_100, 100):
            if event := clock.tick(float(now_ms), HOUR_MS + now_ms + ahead_ms):
                told.append((now_ms - since_ms, event))
        return clock.ms - now_ms - HOUR_MS

    shown = [pass_time(0, 0), pass_time(200_000, 5_000), pass_time(400_000, -5_000), pass_time(600_000, -4_500)]

    assert shown == [0, 5_000, -5_000, -4_500]
    assert told == [
        (0, ClockLeapt(5_000, False)),
        (LEAP_CONFIRM_MS, ClockLeapt(5_000, True)),
        (0, ClockLeapt(-10_000, False)),
        (LEAP_CONFIRM_MS, ClockLeapt(-10_000, True)),
    ]


def test_erratic_clock_is_ignored_and_reported_once_a_minute() -> None:
    clock, told = SteadyWallClock(), 0

    for second in range(150):
        told += clock.tick(1_000.0 * second, 1_000 * second + (second % 3) * int(2 * LEAP_MS)) is not None

    assert clock.ms == 149_000
    assert told == 3
