"""The polling helper of the tools."""

from unittest.mock import AsyncMock

from aegis_replication._tools.harness.polling import wait_until


async def test_returns_the_first_true_result():
    assert await wait_until(AsyncMock(side_effect=[None, "", "n1", "n2"]), interval=0) == "n1"


async def test_probes_once_if_the_deadline_has_passed():
    assert await wait_until(AsyncMock(side_effect=[False, True]), seconds=0) is False
