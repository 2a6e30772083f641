"""The event loop that a command runs on: uvloop or asyncio."""

import asyncio
import signal
import threading
from collections.abc import Callable, Coroutine
from importlib.util import find_spec
from typing import Any

from aegis_replication._base.system.signals import add_signal_handler
from aegis_replication.cli.unported import refuse_on_windows
from aegis_replication.errors import ConfigError


def run[Result](main: Coroutine[Any, Any, Result], loop: str = "asyncio", *, handles_signals: bool = False) -> Result:
    """Run `main` on "uvloop", on "asyncio", or on uvloop if it is installed ("auto").

    Unless `handles_signals` is set, SIGTERM interrupts `main` as Ctrl-C does.
    """
    try:
        factory = loop_factory(loop)
    except ConfigError:
        main.close()
        raise
    with asyncio.Runner(loop_factory=factory) as runner:
        return runner.run(main if handles_signals else _until_sigterm(main))


async def _until_sigterm[Result](main: Coroutine[Any, Any, Result]) -> Result:
    task = asyncio.current_task()
    assert task is not None, "runs as a task"
    was_asked = False

    def on_sigterm() -> None:
        nonlocal was_asked
        was_asked = True
        task.cancel()

    if threading.current_thread() is threading.main_thread():
        add_signal_handler(asyncio.get_running_loop(), signal.SIGTERM, on_sigterm)
    try:
        return await main
    except asyncio.CancelledError:
        if was_asked:
            raise KeyboardInterrupt from None
        raise


def loop_factory(loop: str) -> Callable[[], asyncio.AbstractEventLoop] | None:
    """Return the function that makes the loop. Raises ConfigError if uvloop is asked for and isn't installed."""
    if loop == "asyncio":
        return None
    if find_spec("uvloop") is None:
        if loop == "uvloop":
            refuse_on_windows("uvloop", "set node.loop or --loop to asyncio")
            raise ConfigError(
                "node.loop = 'uvloop': not installed: python -m pip install 'aegis-replication[fast]', or use asyncio"
            )
        return None
    from uvloop import new_event_loop

    return new_event_loop
