"""A flush that has no consequences yet starts no turn, but delays neither another event nor the log's mark."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from aegis_replication._server.runtime.turn_driver import TurnDriver
from aegis_replication.log import LogWrite

WAITING, URGENT = LogWrite(1, 1, None, []), LogWrite(2, 1, None, [])


@pytest.fixture
def driver():
    driver = TurnDriver(Mock(), Mock(), Mock(), quiet_ms=50, take_turn=Mock(), on_failed=Mock())
    groups = SimpleNamespace(can_flush_wait=lambda event: event.group == WAITING.group)
    driver.turn = SimpleNamespace(groups=groups, from_disk=[], from_peers=[])
    driver.scheduler, driver.timer = Mock(), Mock()
    return driver


def test_deferred_flush_sets_the_timer_for_the_mark(driver):
    driver.on_flushed([WAITING])

    assert not driver.scheduler.on_input.called
    [due_seconds] = driver.timer.arm.call_args.args
    assert due_seconds == pytest.approx(driver.log_work.mark_due_at, abs=0.01)


def test_flush_starts_a_turn_if_any_of_its_groups_needs_one(driver):
    driver.on_flushed([WAITING, URGENT])

    assert driver.scheduler.on_input.called


def test_flush_starts_a_turn_if_a_message_waits(driver):
    driver.turn.from_peers.append("an acknowledgement")

    driver.on_flushed([WAITING])

    assert driver.scheduler.on_input.called
