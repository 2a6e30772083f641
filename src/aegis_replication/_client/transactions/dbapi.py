"""The resource adapter for databases whose driver has the two-phase commit extension of PEP 249."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from aegis_replication._base.forks import call_after_fork, keep_inherited, notice_fork
from aegis_replication._client.transactions.drivers import Session, open_session
from aegis_replication._client.transactions.resources import checked_name
from aegis_replication.errors import InvalidArgument

RETRY_SECONDS: Final = (0.01, 0.1, 1.0)  # the pauses while another session may be finishing the same xid


class DbApiResource:
    """A database as a resource for `tx.enlist` and `recover_resources`.

        orders = DbApiResource("orders", lambda: psycopg.connect("dbname=orders"))

    `name` must mean the same database in all processes. `connect` returns a new or pooled connection with the `tpc_*`
    methods, blocking or async. `tx.enlist` returns such a connection, which is closed when the transaction ends. Any
    number of concurrent transactions may share the resource. docs/how-to/external-resources.md lists the drivers.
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
        self._sessions: dict[str, Session] = {}  # by xid; a method that uses a session takes it out
        self._unbegun: set[str] = set()  # the xids whose `begin` is running, or has failed and awaits `rollback`
        call_after_fork(self, DbApiResource._on_forked)

    def _on_forked(self) -> None:
        """Keep a forked child from using or closing the parent's connections."""
        keep_inherited(self._sessions)
        self._sessions = {}
        call_after_fork(self, DbApiResource._on_forked)

    async def begin(self, xid: str) -> Any:
        """Return a new connection on which the transaction `xid` has begun. `rollback` must follow any error."""
        self._unbegun.add(xid)
        session = await self._open()
        try:
            await session.begin(xid)
        except BaseException:
            await session.close()
            raise
        self._unbegun.discard(xid)
        self._sessions[xid] = session
        return session.connection

    async def prepare(self, xid: str) -> str | None:
        """Prepare `xid`, and return a receipt for `confirm_commit` if the database provides one.

        Raises PrepareRefused if the work was lost, or if a recovery wouldn't find it. `rollback` must follow any error.
        """
        session = self._sessions.pop(xid)
        try:
            await session.prepare(xid, self.recover)
        except asyncio.CancelledError:
            await session.close()
            raise
        except Exception:
            self._sessions[xid] = session  # some drivers can roll back only on this connection
            raise
        self._sessions[xid] = session
        return session.receipt

    async def commit(self, xid: str) -> None:
        """Commit `xid` unless it is already finished."""
        await self._finish("commit", xid)

    async def rollback(self, xid: str) -> None:
        """Roll back `xid` unless it is already finished."""
        if xid in self._unbegun:  # nothing is left to undo, and another connection would probably fail too
            self._unbegun.remove(xid)
        else:
            await self._finish("rollback", xid)

    async def release(self, xid: str) -> None:
        """Close the connection of `xid`, which stays prepared."""
        if session := self._sessions.pop(xid, None):
            await session.close()

    async def recover(self) -> list[str]:
        """Return the prepared xids, without those of other transaction managers."""
        async with await self._open() as session:
            return [*await session.prepared()]

    async def confirm_commit(self, xid: str, receipt: str) -> None:
        """Raise AegisError unless the server that issued `receipt` reports `xid` as committed. Recovery calls this."""
        async with await self._open() as session:
            await session.confirm(xid, receipt)

    async def _open(self) -> Session:
        """Return a session on a new connection."""
        notice_fork()  # before the session is stored among those that a child sets aside
        return await open_session(self.name, self._connect)

    async def _finish(self, action: str, xid: str) -> None:
        """Finish `xid` on its own connection, or else on a new one, and check that it is no longer prepared."""
        if own := self._sessions.pop(xid, None):
            with suppress(Exception):  # the connection is lost, or a recovery was faster
                async with own:
                    await own.finish_own(action, xid)
                return
        receipt = own.receipt if own and action == "commit" else None
        for pause in (*RETRY_SECONDS, None):
            async with await self._open() as session:
                try:
                    await session.settle(action, xid, receipt)
                    return
                except Exception:
                    if pause is None:
                        raise
            await asyncio.sleep(pause)
