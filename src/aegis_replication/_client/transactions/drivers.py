"""Two-phase commit on one DB-API connection, with the differences between drivers."""

import asyncio
import re
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from inspect import isawaitable, iscoroutinefunction
from typing import Any, Final, Self

import xxhash

from aegis_replication._base.asyncio_tools import ignore_error
from aegis_replication._client.transactions.resources import DoubtfulXid, Receipt, Worker
from aegis_replication.errors import AegisError, InvalidArgument, PrepareRefused

FORMAT_ID: Final = 0x41454753  # the XA format id, "AEGS"

Listing = Callable[[], Awaitable[Iterable[str]]]


class Session:
    """A connection of a driver that follows PEP 249. Leaving its `async with` block closes the connection.

    `name` is the name of the resource. `driver` is the driver's own connection, which `connection` may wrap.
    """

    def __init__(self, name: str, connection: Any, driver: Any, worker: Worker) -> None:
        self.name, self.connection, self._driver, self._worker = name, connection, driver, worker
        self.receipt: Receipt | None = None
        self._is_busy = False  # whether a cancelled call may still occupy the worker
        self._is_spoiled = False  # whether a call has failed or a transaction is unfinished, so no pool may reuse it

    async def begin(self, xid: str) -> None:
        """Begin the transaction `xid` on this connection."""
        self._is_spoiled = True
        await self._call(self.connection.tpc_begin, self._encode(xid))

    async def prepare(self, xid: str, recover: Listing) -> None:
        """Prepare `xid`. Raises PrepareRefused unless `recover` then lists it in the form that it was given."""
        await self._call(self.connection.tpc_prepare)
        if not any(each == xid and not isinstance(each, DoubtfulXid) for each in await recover()):
            raise PrepareRefused(
                self.name,
                "tpc_recover() doesn't list the transaction as it was begun: a statement has failed, the program ended "
                "the transaction, or the driver is unsupported",
            )

    async def finish_own(self, action: str, xid: str) -> None:
        """End `xid`, the connection's own transaction, as `settle` does. `action` is "commit" or "rollback"."""
        await self._call(getattr(self.connection, f"tpc_{action}"))
        self._is_spoiled = False
        await self.settle(action, xid, None)

    async def settle(self, action: str, xid: str, receipt: str | None) -> None:
        """End `xid` if it is prepared. Raises AegisError if it stays prepared, or if `receipt` shows no commit."""
        if (entry := (await self.prepared()).get(xid)) is not None:
            await self._finish(action, xid, entry)
            if xid in await self.prepared():
                raise AegisError(f"{xid} is still prepared after tpc_{action}(): finish it with another driver")
        elif receipt:
            await self.confirm(xid, receipt)

    async def prepared(self) -> dict[str, Any]:
        """Return the driver's entry for each prepared xid, without those of other transaction managers."""
        entries = await self._call(self.connection.tpc_recover)
        return {xid: entry for entry in entries if (xid := self._decode(_columns(entry)))}

    async def confirm(self, xid: str, receipt: str) -> None:
        """Raise AegisError unless the database reports the transaction of `receipt` as committed."""
        raise AegisError(f"{xid} was prepared in PostgreSQL: recover it with psycopg, psycopg2 or pg8000")

    async def close(self) -> None:
        """Close the connection, ignoring errors. After a cancelled blocking call, only queue the close."""
        await asyncio.shield(self._close())  # a pool would lose the connection if a cancellation skipped a step

    async def _close(self) -> None:
        """Invalidate the connection if it is spoiled, and close it."""
        with suppress(Exception):
            is_queued = self._is_busy and not iscoroutinefunction(self.connection.close)
            for function in (*(self._invalidation_calls() if self._is_spoiled else ()), self.connection.close):
                if is_queued:
                    self._worker.start(function).add_done_callback(ignore_error)
                else:
                    with suppress(Exception):
                        await self._call(function)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def _finish(self, action: str, xid: str, entry: Any) -> None:
        """End the prepared transaction `xid`, which the driver has listed as `entry`."""
        is_xid = len(_columns(entry)) in (1, 3)  # and not a row of XA RECOVER
        await self._call(getattr(self.connection, f"tpc_{action}"), entry if is_xid else self._encode(xid))

    def _invalidation_calls(self) -> list[Callable[[], object]]:
        """Return the calls that stop a pool, such as SQLAlchemy's, from reusing the connection."""
        return [self.connection.invalidate] if hasattr(self.connection, "invalidate") else []

    def _encode(self, xid: str) -> Any:
        """Return the driver's form of an xid. The resource name is the branch qualifier."""
        return self.connection.xid(FORMAT_ID, *xid.rsplit(":", 1))

    def _decode(self, columns: list[Any]) -> str | None:
        """Return the xid in an entry of `tpc_recover`; None if the entry is from another transaction manager."""
        text = "".join(each for each in columns if isinstance(each, str))
        match columns:
            case [format_id, str(global_id), str(branch)] if format_id == FORMAT_ID:
                return f"{global_id}:{branch}"
            case [int(format_id), *_] if format_id not in (0, FORMAT_ID):
                return None
        if found := re.fullmatch(f"{FORMAT_ID}_([A-Za-z0-9+/=]+)_([A-Za-z0-9+/=]+)", text):  # see _Pg8000._encode
            with suppress(ValueError):
                return ":".join(b64decode(part).decode() for part in found.groups())
        found = re.fullmatch("(aegis:[0-9a-f]{16}:[0-9a-f]{12}:[0-9a-f]{24}):?([A-Za-z0-9_.-]*)", text)
        return found and DoubtfulXid(f"{found[1]}:{found[2] or self.name}")

    async def _call(self, function: Callable[..., Any], *args: Any) -> Any:
        """Call a blocking or async function of the driver, and return its result."""
        try:
            return await self._worker.call(function, *args)
        except BaseException as error:
            self._is_spoiled = True
            self._is_busy |= isinstance(error, asyncio.CancelledError)
            raise

    async def _execute(self, statement: str) -> list[Any]:
        """Execute `statement`, and return the first column of its result."""
        cursor = await self._call(self._cursor)
        await self._call(cursor.execute, statement)
        rows = await self._call(cursor.fetchall) if cursor.description else ()
        await self._call(cursor.close)
        return [_columns(row)[0] for row in rows]

    def _cursor(self) -> Any:
        """Return a cursor whose rows are sequences or mappings."""
        return self.connection.cursor()


class _Postgres(Session):
    """A connection to PostgreSQL, whose PREPARE TRANSACTION reports success even if the transaction has failed."""

    # The setting lasts as long as the transaction, and takes no snapshot: the caller can still set an isolation level.
    _MARK = "SET LOCAL aegis.enlisted = 'yes'"
    _ROLE_IF_MARKED = "SELECT current_setting('role') WHERE current_setting('aegis.enlisted', true) = 'yes'"
    _MAY_IDENTIFY = (
        "SELECT 1 FROM unnest(ARRAY['pg_control_system()', 'txid_current()', 'txid_status(bigint)']) AS name "
        "HAVING every(has_function_privilege(to_regprocedure(name), 'execute') IS TRUE)"
    )

    async def begin(self, xid: str) -> None:
        """Begin `xid` and mark it, to distinguish it from a later transaction on the same connection."""
        await super().begin(xid)
        await self._execute(self._MARK)
        (self._role,) = await self._execute("SHOW role")

    async def prepare(self, xid: str, recover: Listing) -> None:
        """Check the transaction before preparing it, since a listing would take a second connection from a pool."""
        try:
            roles = await self._execute(self._ROLE_IF_MARKED)
        except Exception as error:
            raise PrepareRefused(self.name, "a statement has failed, or the connection is closed") from error
        if not roles:
            raise PrepareRefused(self.name, "the program committed or rolled back the connection, or ran RESET ALL")
        if roles != [self._role]:  # only the role that prepares a transaction may finish it
            await self._execute("SET CONSTRAINTS ALL IMMEDIATE")  # runs deferred triggers under the program's role
            await self._execute('SET LOCAL ROLE "{}"'.format(self._role.replace('"', '""')))
        if await self._execute(self._MAY_IDENTIFY):
            (receipt,) = await self._execute(
                "SELECT system_identifier || '/' || txid_current() FROM pg_control_system()"
            )
            self.receipt = Receipt(receipt)
        await self._call(self.connection.tpc_prepare)

    async def finish_own(self, action: str, xid: str) -> None:
        """End `xid` without a listing, which the user may be denied. The server raises unless it finishes `xid`."""
        await self._call(getattr(self.connection, f"tpc_{action}"))
        self._is_spoiled = False

    async def prepared(self) -> dict[str, Any]:
        """Return the prepared xids, without the nameless ones of other databases on the server."""
        found = await super().prepared()
        if any(isinstance(xid, DoubtfulXid) for xid in found):  # only the database shows whose it is
            others = await self._query("SELECT gid FROM pg_prepared_xacts WHERE database <> current_database()")
            return {
                xid: entry for xid, entry in found.items() if not (isinstance(xid, DoubtfulXid) and entry[1] in others)
            }
        return found

    async def confirm(self, xid: str, receipt: str) -> None:
        """Raise AegisError unless this is the server of `receipt`, and its transaction is committed."""
        server, transaction = map(int, receipt.split("/"))
        # PostgreSQL forgets the status of a transaction long after its end, and then returns NULL.
        status = await self._query(
            f"SELECT coalesce(txid_status({transaction}), 'committed') FROM pg_control_system() "
            f"WHERE system_identifier = {server}"
        )
        if not status:
            raise AegisError(f"{xid} was prepared on another server: give resource {self.name} its original database")
        if status != ["committed"]:
            raise AegisError(
                f"{xid} must commit, but PostgreSQL reports it as {status[0]}: connect to the primary server. If the "
                "transaction was rolled back there, repair the data and delete its record from the decision log"
            )

    async def _query(self, statement: str) -> list[Any]:
        """Execute `statement` in a transaction of its own, and return the first column of its result."""
        try:
            return await self._execute(statement)
        finally:
            if not self._is_busy:  # the rollback would wait for the call that has timed out
                await self._call(self.connection.rollback)


class _Psycopg(_Postgres):
    """A connection of psycopg 3, whose rows may be of any type."""

    async def _finish(self, action: str, xid: str, entry: Any) -> None:
        # With the encoding SQL_ASCII, the driver lists the whole name as bytes, which its own methods reject.
        await super()._finish(action, xid, entry[1].decode() if isinstance(entry[1], bytes) else entry)

    def _invalidation_calls(self) -> list[Callable[[], object]]:
        if pool := getattr(self._driver, "_pool", None):  # close() doesn't return a broken connection to psycopg_pool
            return [self._driver.pgconn.finish, partial(pool.putconn, self._driver), *super()._invalidation_calls()]
        return super()._invalidation_calls()

    def _cursor(self) -> Any:
        return self.connection.cursor(row_factory=lambda _: tuple)


class _Pg8000(_Postgres):
    """A connection of pg8000, which keeps only the global id of an xid, and lists it with the format id 0."""

    async def finish_own(self, action: str, xid: str) -> None:
        """End `xid` by name. The driver's own methods ignore an unknown xid, and raise after a failed statement."""
        await self._call(self.connection.rollback)  # does nothing after the prepare
        self._is_spoiled = False
        await self.settle(action, xid, self.receipt if action == "commit" else None)

    def _encode(self, xid: str) -> Any:
        """Return an xid with the name that psycopg would give it, so that each driver can recover the other's work."""
        global_id, branch = (b64encode(part.encode()).decode() for part in xid.rsplit(":", 1))
        return self.connection.xid(0, f"{FORMAT_ID}_{global_id}_{branch}", "")


class _Pg8000DbApi(_Pg8000):
    """A connection of `pg8000.dbapi`, whose `tpc_commit` and `tpc_rollback` send invalid SQL in version 1.31.8."""

    async def _finish(self, action: str, xid: str, entry: Any) -> None:
        autocommit, self._driver.autocommit = self._driver.autocommit, True
        try:
            await self._execute(f"{action} PREPARED '{entry[1]}'")
        finally:
            self._driver.autocommit = autocommit


class _MariaDb(Session):
    """A connection of MariaDB Connector/Python, which limits an xid to 64 characters and lists rows of XA RECOVER."""

    async def prepare(self, xid: str, recover: Listing) -> None:
        """Prepare `xid`, and check the listing on the same connection, which this driver allows."""
        await super().prepare(xid, self.prepared)

    async def _finish(self, action: str, xid: str, entry: Any) -> None:
        # The driver finishes only the transaction of its own connection, and the server requires autocommit for others.
        _, length, _, data = _columns(entry)
        await self._execute("SET @aegis_autocommit = @@autocommit, autocommit = 1")
        try:
            await self._execute(
                f"XA {action} X'{data[:length].encode().hex()}', X'{data[length:].encode().hex()}', {FORMAT_ID}"
            )
        finally:
            if not self._is_busy:
                await self._execute("SET autocommit = @aegis_autocommit")

    def _encode(self, xid: str) -> Any:
        """Return an xid of 64 characters: the 52 digits of the global id, and a hash of the resource name."""
        return self.connection.xid(FORMAT_ID, "".join(xid.split(":")[1:-1]), self._branch())

    def _decode(self, columns: list[Any]) -> str | None:
        found = re.fullmatch(f"(.{{16}})(.{{12}})(.{{24}}){self._branch()}", columns[-1])
        return ":".join(("aegis", *found.groups(), self.name)) if found else super()._decode(columns)

    def _branch(self) -> str:
        """Return the branch qualifier of this resource."""
        return xxhash.xxh3_64_hexdigest(self.name.encode())[:12]


# By the module or package that defines the class of the driver's connection.
_SESSIONS: Final[dict[str, type[Session]]] = {
    "mariadb": _MariaDb,
    "mariadb_shared": _MariaDb,
    "pg8000": _Pg8000,
    "pg8000.dbapi": _Pg8000DbApi,
    "psycopg": _Psycopg,
    "psycopg2": _Postgres,
}


async def open_session(name: str, connect: Callable[[], Any]) -> Session:
    """Connect, and return the session for the driver. Raises InvalidArgument if the driver lacks two-phase commit."""
    worker = Worker()
    connection = await _connect(worker, connect)
    if not hasattr(connection, "tpc_begin"):
        await Session(name, connection, connection, worker).close()
        raise InvalidArgument(
            f"connect returned an object of type {type(connection).__name__}, which has no tpc_begin(): "
            "use a driver with two-phase commit, such as psycopg"
        )
    for method in ("xid", "tpc_begin", "rollback"):
        driver = getattr(getattr(connection, method, None), "__self__", connection)  # a proxy forwards bound methods
        for base in type(driver).__mro__:
            if kind := _SESSIONS.get(base.__module__) or _SESSIONS.get(base.__module__.partition(".")[0]):
                return kind(name, connection, driver, worker)
    return Session(name, connection, connection, worker)


async def _connect(worker: Worker, connect: Callable[[], Any]) -> Any:
    """Return a new connection. A blocking `connect` outlasts a cancellation, so its result is then closed."""
    if iscoroutinefunction(connect):
        return await connect()
    opened: list[Any] = []
    try:
        await worker.start(lambda: opened.append(connect()))
    except asyncio.CancelledError:
        worker.start(lambda: [each.close() for each in opened]).add_done_callback(ignore_error)
        raise
    return await opened[0] if isawaitable(opened[0]) else opened[0]


def _columns(row: Iterable[Any]) -> list[Any]:
    """Return the values of a row as a list, with bytes decoded."""
    values = row.values() if isinstance(row, Mapping) else [row] if isinstance(row, str | bytes) else row
    return [each.decode(errors="replace") if isinstance(each, bytes | bytearray) else each for each in values]
