"""Cleanup after calls that the program has abandoned."""

import asyncio

import pytest

from aegis_replication._client.rpc.links import ignore_error


@pytest.mark.parametrize("is_ignored", [True, False])
async def test_asyncio_reports_an_unawaited_error_unless_it_is_ignored(
    monkeypatch: pytest.MonkeyPatch, is_ignored: bool
) -> None:
    loop, error = asyncio.get_running_loop(), ValueError()
    reported: list[object] = []
    monkeypatch.setattr(loop, "call_exception_handler", lambda context: reported.append(context.get("exception")))
    future = loop.create_future()
    future.set_exception(error)

    if is_ignored:
        ignore_error(future)
    del future

    assert (error in reported) is not is_ignored
