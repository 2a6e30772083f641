"""Cleanup after calls and clients that the program has abandoned."""

import asyncio

import pytest

from aegis_replication._base.asyncio_tools import AtLoopEnd, ignore_error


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


@pytest.mark.parametrize("is_cancelled", [True, False])
def test_loop_shutdown_runs_a_hook_unless_it_is_cancelled(is_cancelled: bool) -> None:
    calls: list[str] = []

    async def register() -> AtLoopEnd:
        hook = AtLoopEnd(lambda: calls.append("ran"))
        if is_cancelled:
            hook.cancel()
        assert not calls
        return hook  # keeps it alive until the shutdown

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        _hook = runner.run(register())

    assert calls == ([] if is_cancelled else ["ran"])
