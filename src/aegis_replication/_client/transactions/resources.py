"""The interface of external resources, their transaction ids, and how their methods are called."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable
from inspect import isawaitable, iscoroutinefunction, isgenerator
from typing import Any, Final, NamedTuple, Protocol, Self

from aegis_replication._base.asyncio_tools import ignore_error
from aegis_replication._base.thread_pool import ThreadPool, run_in_thread
from aegis_replication.errors import AegisError, DeadlineExceeded, InvalidArgument

_NAME: Final = r"[A-Za-z0-9_.-]{1,64}"
_XID: Final = rf"aegis:([0-9a-f]{{16}}):([0-9a-f]{{12}}):([0-9a-f]{{24}}):({_NAME})"


class Resource(Protocol):
    """An external participant of two-phase commit, such as a database. Each method may be `def` or `async def`.

    Two more methods are optional. `begin(xid)` is called by `tx.enlist`, which returns its result. `release(xid)` is
    called instead of `commit` or `rollback` if the transaction leaves the prepared work to recovery.
    """

    @property
    def name(self) -> str:
        """The permanent name of the resource, which must mean the same database in all processes."""

    def prepare(self, xid: str, /) -> object:
        """Make the work of `xid` durable without committing it. Raise or return False to abort the transaction."""

    def commit(self, xid: str, /) -> object:
        """Commit the prepared work of `xid` durably. Do nothing if `xid` is unknown."""

    def rollback(self, xid: str, /) -> object:
        """Discard the work of `xid`, prepared or not. Do nothing if `xid` is unknown."""

    def recover(self) -> Iterable[str] | Awaitable[Iterable[str]]:
        """Return all prepared xids, including those of other processes."""


class Xid(NamedTuple):
    """The id of one resource's part of a transaction. Resources get it as a string."""

    cluster: str
    epoch: str  # of the decision log
    transaction: str
    resource: str

    @classmethod
    def parse(cls, text: str) -> Self | None:
        """Return the xid that `text` spells; None if `text` is from another transaction manager."""
        found = re.fullmatch(_XID, text)
        return None if found is None else cls(*found.groups())

    def __str__(self) -> str:
        return ":".join(("aegis", *self))


class DoubtfulXid(str):
    """A prepared xid that a driver lists in a form that earlier releases overlooked.

    They removed its commit record without committing it, so the lack of a record doesn't prove an abort.
    """

    __slots__ = ()


class Receipt(str):
    """A result of `prepare` that the commit record keeps, for the resource's `confirm_commit(xid, receipt)`."""

    __slots__ = ()


def checked_name(resource: Resource) -> str:
    """Return the name of `resource`. Raises InvalidArgument if the name is invalid or a method is missing."""
    for method in ("prepare", "commit", "rollback", "recover"):
        if not callable(getattr(resource, method, None)):
            raise InvalidArgument(
                f"an object of type {type(resource).__name__} is not a resource, because it has no {method}(): "
                "for a database, give DbApiResource(name, connect)"
            )
    name = getattr(resource, "name", None)
    if not isinstance(name, str) or not re.fullmatch(_NAME, name):
        raise InvalidArgument(f"resource name {name!r}: give 1 to 64 ASCII letters, digits, '.', '-' or '_'")
    return name


class Worker:
    """Calls async functions on the event loop, and blocking functions in order on one thread of its own.

    A shared pool could fill up with calls that wait for a lock, and leave no thread for the commit that releases it.
    The thread starts with the first blocking call, and ends when the worker is dropped.
    """

    def __init__(self) -> None:
        self._pool = ThreadPool(1, "aegis-resource")

    def start(self, function: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        """Queue a blocking call, which runs even if the returned future is cancelled."""
        running = run_in_thread(function, *args, pool=self._pool)
        running.add_done_callback(ignore_error)
        return asyncio.shield(running)

    async def call(self, function: Callable[..., Any], *args: Any) -> Any:
        """Return the result of `function(*args)`, awaited if it is awaitable."""
        result = function(*args) if iscoroutinefunction(function) else await self.start(function, *args)
        return await result if isawaitable(result) else result


class ResourceCalls:
    """Calls the methods of one resource, with timeouts."""

    def __init__(self, resource: Resource) -> None:
        self.name = checked_name(resource)
        self.resource = resource
        self._worker = Worker()

    async def call(self, method: str, seconds: float, *arguments: Xid | str) -> Any:
        """Return the result of `method`; None if the resource lacks it.

        Raises DeadlineExceeded after `seconds`, and AegisError if the method raises CancelledError although the calling
        task has not been cancelled.
        """
        function = getattr(self.resource, method, None)
        if function is None:
            return None
        limit = asyncio.timeout(seconds)
        try:
            async with limit:
                result = await self._worker.call(function, *map(str, arguments))
                # The body of a generator may block, too.
                return await self._worker.call(list, result) if isgenerator(result) else result
        except TimeoutError:
            if not limit.expired():
                raise
            raise DeadlineExceeded(
                f"{method}() of resource {self.name} timed out after {seconds:.3g} s: check that resource, or give a "
                "longer timeout"
            ) from None
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) is None or task.cancelling():
                raise
            # The method has waited for a future that somebody else cancelled. Passed on, the error would end the
            # caller's task silently, and hide the transaction's outcome or the exception of its block.
            raise AegisError(
                f"{method}() of resource {self.name} raised CancelledError, although its caller was not cancelled: "
                "check that resource"
            ) from error
