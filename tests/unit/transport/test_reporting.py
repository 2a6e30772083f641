"""Tests of Reporter: log lines that remote callers can cause are rate-limited and printable."""

import logging

import pytest

from aegis_replication.transport.reporting import Reporter, quoted


def test_untrusted_text_is_escaped_and_truncated() -> None:
    assert quoted("\x1b[2J\n" + "x" * 100) == repr("\x1b[2J\n" + "x" * 59) + "..."
    assert quoted("grün\u202e").isascii()


class Clock:
    now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


def test_repeated_problem_is_logged_once_a_minute(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    reporter = Reporter("node=n1", clock)

    for _ in range(119):
        reporter.log_if_changed("n2", "unreachable")
        clock.now += 1

    assert [record.message for record in caplog.records] == ["node=n1: unreachable"] * 2


def test_resolved_problem_is_logged_again_when_it_recurs(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    reporter = Reporter("node=n1", clock)

    reporter.log_if_changed("n2", "unreachable")
    reporter.forget("n2")
    reporter.log_if_changed("n2", "unreachable")
    reporter.log_if_changed("n3", "unreachable")

    assert len(caplog.records) == 3


def test_varying_messages_are_logged_once_a_second_with_suppressed_count(
    clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "aegis_replication.transport")
    reporter = Reporter("node=n1", clock)

    for number in range(100):
        reporter.log_rate_limited("garbage", f"nonsense {number}", logging.INFO)
    clock.now += 1
    reporter.log_rate_limited("garbage", "nonsense again")

    assert [record.message for record in caplog.records] == [
        "node=n1: nonsense 0",
        "node=n1: nonsense again (and 99 more)",
    ]
