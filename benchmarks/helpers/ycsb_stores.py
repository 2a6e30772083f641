"""The stores of ycsb.py: how each reads, scans, inserts and updates a record of ten fields."""

import asyncio
from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, TypeAlias

import msgspec
from msgspec.structs import astuple

import aegis_replication as aegis
from helpers.peers import START_SECONDS_MAX
from helpers.python_clients import TIMEOUT_SECONDS

FIELDS = 10
COLUMNS = [f"field{number}" for number in range(FIELDS)]
Record: TypeAlias = Sequence[str]

encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(list[str]).decode


class Store(ABC):
    """One caller's access to a store."""

    retries = 0  # updates that were repeated because another caller had changed the record

    @abstractmethod
    async def read(self, key: bytes) -> Record:
        """Return all fields of a record."""

    @abstractmethod
    async def scan(self, key: bytes, length: int) -> list[Record]:
        """Return up to `length` records from `key` on."""

    @abstractmethod
    async def insert(self, key: bytes, record: Record) -> None:
        """Add a record."""

    @abstractmethod
    async def update(self, key: bytes, field: int, value: str) -> None:
        """Set one field, without losing a concurrent update of another."""

    async def read_and_update(self, key: bytes, field: int, value: str) -> None:
        """Read a record, then set one field."""
        await self.read(key)
        await self.update(key, field, value)

    async def replace(self, key: bytes, record: Record) -> None:
        """Set all fields of a record."""
        await self.insert(key, record)


def with_field(encoded: bytes, field: int, value: str) -> bytes:
    """Return an encoded record with one field replaced."""
    record = decode(encoded)
    record[field] = value
    return encode(record)


Row = msgspec.defstruct("Row", [(column, str) for column in COLUMNS])


class AegisStore(Store):
    """Records in a collection, through the asyncio client."""

    def __init__(self, db: aegis.Client) -> None:
        self.rows = db.collection("rows/", Row)

    async def read(self, key: bytes) -> Record:
        return astuple(await self.rows.get(key.decode()))

    async def scan(self, key: bytes, length: int) -> list[Record]:
        return [astuple(entry.value) for entry in await self.rows.list(start=key.decode(), limit=length)]

    async def insert(self, key: bytes, record: Record) -> None:
        await self.rows.put(key.decode(), Row(*record))

    async def update(self, key: bytes, field: int, value: str) -> None:
        await self.rows.update(key.decode(), set={COLUMNS[field]: value})


@asynccontextmanager
async def aegis_stores(url: str, callers: int, _: list[bytes]) -> AsyncIterator[list[Store]]:
    """Connect one client for all callers."""
    async with aegis.connect(url, timeout=TIMEOUT_SECONDS) as db:
        yield [AegisStore(db) for _ in range(callers)]


class EtcdStore(Store):
    """Records as values, through aetcd's gRPC stub, because aetcd's own methods can't limit a range."""

    def __init__(self, stub: Any, messages: Any, sorted_keys: list[bytes]) -> None:
        self.stub, self.messages, self.sorted_keys = stub, messages, sorted_keys

    async def read(self, key: bytes) -> Record:
        return decode((await self.stub.Range(self.messages.RangeRequest(key=key))).kvs[0].value)

    async def scan(self, key: bytes, length: int) -> list[Record]:
        after = bisect_left(self.sorted_keys, key) + length
        end = self.sorted_keys[after] if after < len(self.sorted_keys) else b"\0"
        reply = await self.stub.Range(self.messages.RangeRequest(key=key, range_end=end, limit=length))
        return [decode(item.value) for item in reply.kvs]

    async def insert(self, key: bytes, record: Record) -> None:
        await self.stub.Put(self.messages.PutRequest(key=key, value=encode(record)))

    async def update(self, key: bytes, field: int, value: str) -> None:
        [item] = (await self.stub.Range(self.messages.RangeRequest(key=key))).kvs
        while True:
            request = self.messages.TxnRequest(
                compare=[{"key": key, "target": "MOD", "mod_revision": item.mod_revision}],
                success=[{"request_put": {"key": key, "value": with_field(item.value, field, value)}}],
                failure=[{"request_range": {"key": key}}],
            )
            if (reply := await self.stub.Txn(request)).succeeded:
                return
            [item] = reply.responses[0].response_range.kvs
            self.retries += 1

    read_and_update = update  # which reads the record


@asynccontextmanager
async def etcd_stores(address: str, callers: int, keys: list[bytes]) -> AsyncIterator[list[Store]]:
    """Connect one client for all callers. `keys` are those that will be loaded."""
    from aetcd import Client, rpc

    (host, port), sorted_keys = address.split(":"), sorted(keys)
    async with Client(host, int(port), options={"grpc.enable_http_proxy": 0}) as client:
        yield [EtcdStore(client.kvstub, rpc, sorted_keys) for _ in range(callers)]


NAMES, PARAMETERS = ", ".join(COLUMNS), ", ".join(f"${number + 2}" for number in range(FIELDS))
STATEMENTS = {
    "read": f"SELECT {NAMES} FROM usertable WHERE key = $1",
    "scan": f"SELECT {NAMES} FROM usertable WHERE key >= $1 ORDER BY key LIMIT $2",
    "insert": f"INSERT INTO usertable VALUES ($1, {PARAMETERS})",
    "replace": f"UPDATE usertable SET ({NAMES}) = ({PARAMETERS}) WHERE key = $1",
    **{column: f"UPDATE usertable SET {column} = $2 WHERE key = $1" for column in COLUMNS},
}


class PostgresStore(Store):
    """Records as rows, through the prepared statements of one asyncpg connection."""

    def __init__(self, prepared: dict[str, Any]) -> None:
        self.prepared = prepared

    async def read(self, key: bytes) -> Record:
        return await self.prepared["read"].fetchrow(key)

    async def scan(self, key: bytes, length: int) -> list[Record]:
        return await self.prepared["scan"].fetch(key, length)

    async def insert(self, key: bytes, record: Record) -> None:
        await self.prepared["insert"].fetch(key, *record)

    async def update(self, key: bytes, field: int, value: str) -> None:
        await self.prepared[COLUMNS[field]].fetch(key, value)

    async def replace(self, key: bytes, record: Record) -> None:
        await self.prepared["replace"].fetch(key, *record)


@asynccontextmanager
async def postgres_connections(address: str, callers: int, standbys: int = 1) -> AsyncIterator[list[Any]]:
    """Make each commit wait for any one of the `standbys`, and open a connection for each caller."""
    from asyncpg import connect

    # Each statement is planned once, and uses the index although the table has no statistics yet.
    settings = {"plan_cache_mode": "force_generic_plan", "enable_seqscan": "off", "enable_bitmapscan": "off"}
    async with AsyncExitStack() as stack:
        connections = []
        while len(connections) < callers:
            connections.append(
                await connect(f"postgres://bench@{address}/postgres", ssl=False, server_settings=settings)
            )
            stack.callback(connections[-1].terminate)
        first = connections[0]
        await first.execute("ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'")
        await first.execute("SELECT pg_reload_conf()")
        async with asyncio.timeout(START_SECONDS_MAX):
            ready = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
            while await first.fetchval(ready) < standbys:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        yield connections


@asynccontextmanager
async def postgres_stores(address: str, callers: int, _: list[bytes]) -> AsyncIterator[list[Store]]:
    """Create the table, and prepare the statements of each caller."""
    async with postgres_connections(address, callers) as connections:
        first, columns = connections[0], ", ".join(f"{column} text" for column in COLUMNS)
        # With free space in each page, an update needn't write to the index.
        await first.execute(f"CREATE TABLE usertable (key bytea PRIMARY KEY, {columns}) WITH (fillfactor = 80)")
        yield [
            PostgresStore({name: await each.prepare(text) for name, text in STATEMENTS.items()}) for each in connections
        ]
