"""The state that one client's acquisitions share, so that contention costs few requests."""

import asyncio
from typing import ClassVar, TypeAlias
from weakref import WeakValueDictionary

from aegis_replication._client.rpc.exchange import Exchange
from aegis_replication._client.rpc.links import ignore_error
from aegis_replication._client.sharding.topology import Topology
from aegis_replication._core.coordination.client.cursors import Position, Span, position_after
from aegis_replication.shard.map import Shard
from aegis_replication.state_machine.coordination import Select, Selection

Pages: TypeAlias = tuple[list[Selection], dict[Shard, Position]]


class Contenders:
    """The tasks of one client that are acquiring the same semaphore. They share reads, and try different slots."""

    _active: ClassVar = WeakValueDictionary[tuple[Exchange, bytes], "Contenders"]()

    @classmethod
    def of(cls, exchange: Exchange, prefix: bytes) -> "Contenders":
        """Return the contenders for the semaphore at `prefix` in the client of `exchange`."""
        return cls._active.setdefault((exchange, prefix), cls())

    def __init__(self) -> None:
        self.tried: set[bytes] = set()
        self._turn = asyncio.Lock()
        self._next: asyncio.Task[Pages] | None = None  # the read that has not begun yet

    async def read(self, topology: Topology, span: Span) -> Pages:
        """Return the result of a `read_pages` that begins after this call."""
        if self._next is None:
            self._next = asyncio.create_task(self._read_next(topology, span))
            self._next.add_done_callback(ignore_error)
        return await asyncio.shield(self._next)

    async def _read_next(self, topology: Topology, span: Span) -> Pages:
        """Read `span` when the previous read has ended."""
        async with self._turn:
            self._next = None
            return await read_pages(topology, span)


async def read_pages(topology: Topology, span: Span) -> Pages:
    """Return the pages of `span`, and the positions from which a watch sees every later change."""

    async def read(shard: Shard) -> list[Selection]:
        """Return the pages of one shard."""
        pages = [await topology.ask(shard, Select(*span))]
        while pages[-1].cursor is not None:
            pages.append(await topology.ask(shard, Select(pages[-1].cursor, span[1])))
        return pages

    found = await topology.each(read, span)
    positions = {shard: position_after(shard, pages[0], initial=False) for shard, pages in found.items()}
    return [page for pages in found.values() for page in pages], positions
