"""A background flush of a program's own Storage, when no helper process can do it."""

import asyncio
from unittest.mock import Mock

import pytest

from aegis_replication.errors import DiskFailed, DiskFull
from aegis_replication.storage.flush import Flusher
from tests.support.storage_lab import Lab


async def test_flush_that_finds_no_space_is_not_reported_as_durable(monkeypatch: pytest.MonkeyPatch) -> None:
    lab, loop = Lab(), asyncio.get_running_loop()
    lab.start()
    lab.storage.write([lab.append(1, 3)], durable=False)
    monkeypatch.setattr(lab.storage, "flush", Mock(side_effect=DiskFull("no space")))
    ended = loop.create_future()

    Flusher(lab.storage, loop, stall_ms=100.0).start(ended.set_result)

    assert isinstance(await ended, DiskFailed)
