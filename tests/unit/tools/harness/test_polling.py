"""The polling helper of the tools."""

from unittest.mock import AsyncMock

from aegis_replication._tools.harness.polling import wait_until


async def test_wait_until_returns_first_truthy_result():
    assert await wait_until(AsyncMock(side_effect=[None, "", "n1", "n2"]), interval=0) == "n1"


async def test_wait_until_polls_once_even_after_deadline():
    assert await wait_until(AsyncMock(side_effect=[False, True]), seconds=0) is False
