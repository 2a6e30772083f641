"""Separating a forked child from the nodes and clients that it inherits from its parent.

A fork copies every open descriptor. As long as a child kept its copies, a data directory would stay locked and a port
taken after the parent has closed them, and the other end of a connection wouldn't learn that it has ended. If the child
used them, the replies on a connection would go to whichever process reads first.

So owners register here what a child must do, and `notice_fork` does it once. Python's fork hook calls that function,
but a server that forks in C, such as uWSGI, runs no hooks. Therefore each call of a client or node begins with it too,
and so does each registration, which would otherwise be taken for an inherited one.
"""

import atexit
import os
import socket
import threading
from _thread import RLock
from collections.abc import Callable
from os import getpid
from typing import Any, TypeAlias
from weakref import WeakKeyDictionary

from aegis_replication._base.system.forking import call_in_forked_child
from aegis_replication.errors import InvalidArgument

_Identity: TypeAlias = tuple[int, int]  # the device and inode of an open file or socket


class _Registry:
    """What one process has registered."""

    def __init__(self, parent: _Registry | None = None) -> None:
        self.pid = getpid()
        self.parent = parent  # until all of its registrations have been executed
        self.files: dict[int, _Identity | None] = {}
        self.actions = WeakKeyDictionary[Any, Callable[[Any], None]]()
        self.locks: dict[str, threading.Lock] = {}
        self.separating = RLock()  # held while the parent's registrations are executed
        self.is_separating = False
        self.successors: dict[int, _Registry] = {}  # by pid, so that all threads of a child agree on one


_registry = _Registry()
_separated_pid = _registry.pid  # the process that has nothing left to do for `notice_fork`
_inherited_state: list[object] = []


def notice_fork() -> None:
    """Execute what the parent has registered, if this process is a forked child and hasn't done so yet."""
    if _separated_pid != getpid():
        _separate()


def process_lock(name: str) -> threading.Lock:
    """Return this process's lock of that name, which is created at its first use.

    An inherited lock may be held by a thread of the parent. One that is created before gevent patches a worker would
    block all its greenlets.
    """
    notice_fork()
    return _registry.locks.get(name) or _registry.locks.setdefault(name, threading.Lock())


def call_after_fork[T](owner: T, action: Callable[[T], None]) -> None:
    """Call `action(owner)` in each child of this process, as long as `owner` lives.

    An action that is interrupted, as by a signal handler's exception, is repeated.
    """
    notice_fork()
    _registry.actions[owner] = action


def close_file_on_fork(descriptor: int) -> None:
    """Close the file `descriptor` in each forked child from now on, until `cancel_close_on_fork`."""
    notice_fork()
    _registry.files[descriptor] = _identity_of(descriptor)


def cancel_close_on_fork(descriptor: int) -> None:
    """Leave the file `descriptor` alone in children, since this process is about to close it."""
    _registry.files.pop(descriptor, None)


def close_socket_on_fork(held: socket.socket) -> None:
    """Close a socket in each forked child, as long as it is open here."""
    identity = _identity_of(held.fileno())
    call_after_fork(held, lambda each: _close_copy(each.fileno(), identity))


def close_transport_on_fork(transport: Any) -> None:
    """Close the socket of an asyncio transport in each forked child, as long as it is open here."""
    identity = _identity_of(_descriptor_of(transport))
    call_after_fork(transport, lambda each: _close_copy(_descriptor_of(each), identity))


def keep_inherited(state: object) -> None:
    """Keep a parent's `state` alive in this child: its finalizers would act on the parent's event loop."""
    _inherited_state.append(state)


def is_inherited(process: int) -> bool:
    """Return whether an object belongs to an ancestor. `process` has entered its block; 0 means that none has yet.

    Such an object must neither be used here, nor release anything when this process leaves the block.
    """
    return process != 0 and process != getpid()


def require_own(process: int, what: str) -> None:
    """Raise InvalidArgument if the object of the kind `what`, such as "lease", `is_inherited` from `process`."""
    if process != 0 and process != getpid():
        raise InvalidArgument(
            f"this {what} belongs to process {process}, and this process was forked from it: create another {what} "
            "after the fork"
        )


def require_own_node(process: int) -> None:
    """Raise InvalidArgument if a node `is_inherited` from `process`."""
    if is_inherited(process):
        notice_fork()
        raise used_after_fork_error(process)


def used_after_fork_error(process: int) -> InvalidArgument:
    """Return the error of calls in a forked child to a client or node that its parent, `process`, has opened."""
    return InvalidArgument(
        f"this object was opened in process {process}, and this process was forked from it: open or connect again "
        "after the fork. Only one process can open a data directory: to share one among workers, open it in one "
        "process with listen=, and let each worker connect() to that address"
    )


def _separate() -> None:
    """Execute the parent's registrations. Other threads that notice the fork meanwhile wait until that is done."""
    global _registry, _separated_pid
    own = _registry
    if own.pid != (pid := getpid()):
        own = _registry = own.successors.setdefault(pid, _Registry(own))
    with own.separating:
        if own.is_separating:  # an action registers something for the next fork
            return
        try:
            own.is_separating = True
            while own.parent is not None:  # a parent that never noticed its own fork may have left some work, too
                _execute(own.parent)
                own.parent = own.parent.parent
            _separated_pid = pid
        finally:
            own.is_separating = False


def _execute(inherited: _Registry) -> None:
    """Close the files and call the actions of an ancestor, the oldest first."""
    for descriptor, identity in inherited.files.items():
        _close_copy(descriptor, identity)
    for owner, action in [*inherited.actions.items()]:
        action(owner)
        del inherited.actions[owner]


def _on_fork_hook() -> None:
    """Separate a child that Python has just forked. In a new PID namespace, it may have its parent's process id."""
    _registry.pid = 0
    _separate()


def _close_copy(descriptor: int, identity: _Identity | None) -> None:
    """Close this process's copy of a descriptor, unless the child has closed it and reused its number meanwhile.

    The null device takes its place, so that the number stays taken: objects that came along may still close it.
    """
    if identity is not None and _identity_of(descriptor) == identity:
        null = os.open(os.devnull, os.O_RDWR)
        os.dup2(null, descriptor, inheritable=False)
        os.close(null)


def _descriptor_of(transport: Any) -> int:
    """Return the descriptor of a transport's socket; -1 if it has none, or is closed."""
    held = transport.get_extra_info("socket")
    return -1 if held is None else int(held.fileno())


def _identity_of(descriptor: int) -> _Identity | None:
    """Return what tells the file behind `descriptor` from others; None if the descriptor is closed."""
    try:
        status = os.fstat(descriptor)
    except OSError as error:
        if error.errno is None:  # not from the system, but from a signal handler
            raise
        return None
    return status.st_dev, status.st_ino


call_in_forked_child(_on_fork_hook)
atexit.register(notice_fork)  # in a child that has made no call, destructors would act on the parent's files
