"""The resource adapter for databases whose driver has the two-phase commit extension of PEP 249."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from inspect import iscoroutinefunction
from typing import Any, Final, Self

from aegis_replication._base.forks import in_children, keep_inherited
from aegis_replication._client.rpc.links import ignore_error
from aegis_replication._client.transactions.resources import Worker, checked_name
from aegis_replication.errors import InvalidArgument, PrepareRefused

FORMAT_ID: Final = 0x41454753  # the XA format id, "AEGS"
RETRY_SECONDS: Final = (0.01, 0.1, 1.0)  # the pauses while another session may be finishing the same xid
_IN_TRANSACTION: Final = 2  # PQTRANS_INTRANS of libpq


class DbApiResource:
    """A database as a resource for `tx.enlist` and `recover_resources`.

        orders = DbApiResource("orders", lambda: psycopg.connect("dbname=orders"))

    `name` must mean the same database in all processes. `connect` returns a new connection with the `tpc_*` methods,
    blocking or async. `tx.enlist` returns such a connection, which is closed when the transaction ends. Any number of
    concurrent transactions may share the resource.
    """

    def __init__(self, name: str, connect: Callable[[], Any]) -> None:
        self.name = name
        checked_name(self)
        if hasattr(connect, "cursor") or not callable(connect):
            raise InvalidArgument(
                f"connect is of type {type(connect).__name__}: give a function that opens a new connection, such as "
                "lambda: psycopg.connect(dsn)"
            )
        self._connect = connect
        self._sessions: dict[str, _Session] = {}  # by xid; a method that uses a session takes it out
        in_children(self, DbApiResource._on_forked)

    def _on_forked(self) -> None:
        """Keep a forked child from using or closing the parent's connections."""
        keep_inherited(self._sessions)
        self._sessions = {}
        in_children(self, DbApiResource._on_forked)

    async def begin(self, xid: str) -> Any:
        """Return a new connection on which the transaction `xid` has begun."""
        session = await _Session.open(self._connect)
        try:
            await session.call("tpc_begin", session.xid(xid))
        except BaseException:
            await session.close()
            raise
        self._sessions[xid] = session
        return session.connection

    async def prepare(self, xid: str) -> None:
        """Prepare `xid`. Raises PrepareRefused if PostgreSQL has already aborted the transaction."""
        session = self._sessions.pop(xid)
        try:
            # After a failed statement, PostgreSQL treats PREPARE TRANSACTION as ROLLBACK and reports success.
            info = getattr(session.connection, "info", None)
            if getattr(info, "transaction_status", _IN_TRANSACTION) != _IN_TRANSACTION:
                raise PrepareRefused(self.name, "a statement has failed, or the connection has left its transaction")
            await session.call("tpc_prepare")
        except BaseException:
            await session.close()
            raise
        self._sessions[xid] = session

    async def commit(self, xid: str) -> None:
        """Commit `xid` unless it is already finished."""
        await self._finish("tpc_commit", xid)

    async def rollback(self, xid: str) -> None:
        """Roll back `xid` unless it is already finished."""
        await self._finish("tpc_rollback", xid)

    async def release(self, xid: str) -> None:
        """Close the connection of `xid`, which stays prepared."""
        if session := self._sessions.pop(xid, None):
            await session.close()

    async def recover(self) -> list[str]:
        """Return the prepared xids, without those of other transaction managers."""
        async with await _Session.open(self._connect) as session:
            return await session.prepared()

    async def _finish(self, method: str, xid: str) -> None:
        """Call `method` on the connection of `xid`. If there is none or the call fails, use a new connection."""
        if own := self._sessions.pop(xid, None):
            with suppress(Exception):  # the connection is lost, or a recovery was faster
                async with own:
                    await own.call(method)
                return
        for pause in (*RETRY_SECONDS, None):
            async with await _Session.open(self._connect) as session:
                try:
                    if xid in await session.prepared():
                        await session.call(method, session.xid(xid))
                    return
                except Exception:
                    if pause is None:
                        raise
            await asyncio.sleep(pause)


class _Session:
    """A connection with the worker that calls it. Leaving its `async with` block closes the connection."""

    __slots__ = ("_is_busy", "_worker", "connection")

    def __init__(self, connection: Any, worker: Worker) -> None:
        self.connection, self._worker = connection, worker
        self._is_busy = False  # whether a cancelled call may still occupy the worker

    @classmethod
    async def open(cls, connect: Callable[[], Any]) -> Self:
        """Connect. Raises InvalidArgument if the driver lacks two-phase commit."""
        worker = Worker()
        session = cls(await worker.call(connect), worker)
        if not hasattr(session.connection, "tpc_begin"):
            await session.close()
            raise InvalidArgument(
                f"connect returned an object of type {type(session.connection).__name__}, which has no tpc_begin(): "
                "use a driver with two-phase commit, such as psycopg"
            )
        return session

    def xid(self, text: str) -> Any:
        """Return the driver's form of an xid. The resource name is the branch qualifier."""
        return self.connection.xid(FORMAT_ID, *text.rsplit(":", 1))

    async def prepared(self) -> list[str]:
        """Return the prepared xids that have this package's format id."""
        found = await self.call("tpc_recover")
        return [f"{_text(each[1])}:{_text(each[2])}" for each in found if each[0] == FORMAT_ID]

    async def call(self, method: str, *args: Any) -> Any:
        """Call a method of the connection, and return its result."""
        try:
            return await self._worker.call(getattr(self.connection, method), *args)
        except asyncio.CancelledError:
            self._is_busy = True
            raise

    async def close(self) -> None:
        """Close the connection, ignoring errors. After a cancelled blocking call, only queue the close."""
        with suppress(Exception):
            if self._is_busy and not iscoroutinefunction(self.connection.close):
                self._worker.start(self.connection.close).add_done_callback(ignore_error)
            else:
                await self.call("close")

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()


def _text(part: str | bytes) -> str:
    """Return a part of an xid as text, since a driver may return bytes."""
    return part.decode() if isinstance(part, bytes) else part
