"""Running an event loop under gevent, where a thread is a greenlet that shares its OS thread with the application.

asyncio keeps the running loop per OS thread. Left visible, it would make Django refuse synchronous queries, and
`asyncio.run` refuse to start. And the result of a thread's work would not wake the loop, because it would seem to come
from the loop itself. This module never imports gevent; it only looks at what the application has loaded.
"""

import asyncio
import os
import selectors
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


def threads_are_greenlets() -> bool:
    """Return whether gevent has patched the `threading` module."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


@contextmanager
def greenlet_runner() -> Iterator[asyncio.Runner]:
    """Yield a runner whose event loop is visible only while the calling greenlet runs."""
    greenlet = sys.modules["greenlet"]
    own = greenlet.getcurrent()
    hidden: tuple[Any, Any] | None = (None, (None, None))  # asyncio's state of the side that isn't running

    def swap() -> None:
        nonlocal hidden
        if hidden is not None:
            (loop, hooks), hidden = hidden, (asyncio._get_running_loop(), sys.get_asyncgen_hooks())
            asyncio._set_running_loop(loop)
            sys.set_asyncgen_hooks(*hooks)

    def on_switch(event: str, origin_and_target: tuple[object, object]) -> None:
        if own in origin_and_target:
            swap()
        if previous is not None:
            previous(event, origin_and_target)

    previous = greenlet.settrace(on_switch)
    swap()
    try:
        with asyncio.Runner(loop_factory=_cooperative_loop) as runner:
            yield runner
    finally:
        swap()
        hidden = None  # a tracer that was installed later goes on calling `on_switch`
        if greenlet.gettrace() is on_switch:
            greenlet.settrace(previous)


def _cooperative_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop that waits in gevent's hub. Greenlets survive a fork, so it halts in a forked child."""
    process = os.getpid()

    class Selector(selectors.DefaultSelector):  # defined here, because gevent replaces the base class
        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            ready = super().select(timeout) if os.getpid() == process else []
            if os.getpid() != process:
                threading.Event().wait()
            return ready

    return asyncio.SelectorEventLoop(Selector())
