"""Closing the descriptors that a forked child inherits from its parent's nodes and clients.

A fork copies every open descriptor. As long as a child kept its copies, a data directory would stay locked and a port
taken after the parent has closed them, and the other end of a connection wouldn't learn that it has ended.
"""

import os
import socket
import threading
from collections.abc import Callable, Iterable
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from aegis_replication.errors import InvalidArgument

T = TypeVar("T")

_files_to_close: set[int] = set()
_after_fork_actions: "WeakKeyDictionary[Any, Callable[[Any], None]]" = WeakKeyDictionary()
_inherited_state: list[object] = []
_locks: dict[str, threading.Lock] = {}


def process_lock(name: str) -> threading.Lock:
    """Return this process's lock of that name, which is created at its first use.

    An inherited lock may be held by a thread of the parent. One that is created before gevent patches a worker would
    block all its greenlets.
    """
    return _locks.get(name) or _locks.setdefault(name, threading.Lock())


def close_file_on_fork(descriptor: int) -> None:
    """Close the file `descriptor` in each forked child from now on, until `cancel_close_on_fork`."""
    _files_to_close.add(descriptor)


def cancel_close_on_fork(descriptor: int) -> None:
    """Leave the file `descriptor` alone in children, since this process is about to close it."""
    _files_to_close.discard(descriptor)


def call_after_fork(owner: T, action: Callable[[T], None]) -> None:
    """Call `action(owner)` in each forked child, as long as `owner` lives."""
    _after_fork_actions[owner] = action


def keep_inherited(state: object) -> None:
    """Keep a parent's `state` alive in this child: its finalizers would act on the parent's event loop."""
    _inherited_state.append(state)


def close_socket_on_fork(held: socket.socket) -> None:
    """Close a socket in each forked child, as long as it is open here."""
    call_after_fork(held, lambda each: redirect_to_devnull([each.fileno()]))


def redirect_to_devnull(descriptors: Iterable[int]) -> None:
    """Close this process's copies of open descriptors, and put the null device in their place.

    So their numbers stay taken: objects that came along with the fork may still close them.
    """
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in descriptors:
        if descriptor >= 0:
            os.dup2(null, descriptor, inheritable=False)
    os.close(null)


def used_after_fork_error(process: int) -> InvalidArgument:
    """Return the error of calls in a forked child to a client or node that its parent, `process`, has opened."""
    return InvalidArgument(
        f"this object was opened in process {process}, and this process was forked from it: open or connect again "
        "after the fork"
    )


def _after_fork() -> None:
    """Close, in a child that was just forked, everything that was registered here."""
    redirect_to_devnull(_files_to_close)
    _files_to_close.clear()
    _locks.clear()
    actions = list(_after_fork_actions.items())
    _after_fork_actions.clear()
    for owner, action in actions:
        action(owner)


if hasattr(os, "register_at_fork"):  # not on Windows, which has no fork
    os.register_at_fork(after_in_child=_after_fork)
