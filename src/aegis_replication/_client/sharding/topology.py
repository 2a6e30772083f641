"""Requests that are addressed to shards instead of keys. A cluster without shards appears as one shard."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from aegis_replication._client.arguments import deadline_in, seconds_until
from aegis_replication._client.rpc.calls import ForeignSession, ShardSplit
from aegis_replication._client.rpc.exchange import Exchange
from aegis_replication._client.rpc.groups import Group
from aegis_replication._client.rpc.levels import QUORUM, READ_OPTIONS, ReadOptions
from aegis_replication._client.rpc.polls import Polls
from aegis_replication._client.sharding.layouts import Layout, Layouts
from aegis_replication._core.coordination.cursors import Span
from aegis_replication.shard.map import Shard
from aegis_replication.state_machine.coordination import ANY_OWNER
from aegis_replication.state_machine.message import Message

ALL_KEYS: Final[Span] = (b"", None)


class Topology:
    """A client's groups, for one operation. `name` is used in errors, and each request may take `seconds`."""

    def __init__(self, exchange: Exchange, polls: Polls, router: Layouts, name: str, seconds: float) -> None:
        self.exchange, self.polls, self._router = exchange, polls, router
        self.name, self.seconds = name, seconds
        self.deadline: float | None = None  # if set, all requests share it instead of taking `seconds` each

    def _timeout(self) -> float:
        """Return the timeout of the next request."""
        return self.seconds if self.deadline is None else seconds_until(self.deadline)

    @property
    def layout(self) -> Layout:
        """The newest known layout."""
        return self._router.layout

    def shards(self, span: Span = ALL_KEYS) -> list[Shard]:
        """Return the shards that may hold keys of `span`."""
        layout = self.layout
        return [layout.map[each] for each in layout.ids_of_range(*span)]

    def group(self, shard: Shard) -> Group:
        """Return the group of `shard`. Raises ShardSplit if the shard is known to have split or merged."""
        self.exchange.check_usable()
        layout = self.layout
        if not layout.has(shard):
            raise ShardSplit(self.name, shard.id)
        return layout.groups[shard.id]

    async def parts(self, shard: Shard, span: Span = ALL_KEYS) -> list[Shard]:
        """Return the shards that have taken the place of `shard`, if they may hold keys of `span`."""
        layout = await self._router.after_split(shard, self.name, deadline_in(self._timeout()))
        wanted = set(layout.ids_of_range(*span))
        return [part for part in layout.map.shards_within(shard) if part.id in wanted]

    async def each[Result](
        self, work: Callable[[Shard], Awaitable[Result]], span: Span = ALL_KEYS, shards: Iterable[Shard] | None = None
    ) -> dict[Shard, Result]:
        """Run `work` concurrently for `shards`, by default those of `span`, and return the results by shard.

        After a split or merge, it runs for the new shards. Their results replace those of all outdated shards.
        """
        wanted = chosen = self.shards(span) if shards is None else [*shards]
        results: dict[Shard, Result] = {}

        async def run(shard: Shard) -> None:
            """Record the result of one shard, or wait for the layout that replaces it."""
            try:
                results[shard] = await work(shard)
            except ShardSplit:
                await self.parts(shard)

        while True:
            if len(chosen) == 1:
                await run(chosen[0])
            else:
                for error in filter(None, await asyncio.gather(*map(run, chosen), return_exceptions=True)):
                    raise error
            if all(shard in results for shard in chosen):
                return dict(sorted(results.items(), key=lambda pair: pair[0].start))
            layout = self.layout
            results = {shard: result for shard, result in results.items() if layout.has(shard)}
            left = {new.id for old in wanted for new in layout.map.shards_within(old)} - {each.id for each in results}
            chosen = [shard for shard in self.shards(span) if shard.id in left]

    async def ask(self, shard: Shard, query: Message, options: ReadOptions = READ_OPTIONS[QUORUM]) -> Any:
        """Return the result of a query, by default a linearizable one."""
        return await self.group(shard).read(query, options, self._timeout(), self.name)

    async def write(self, shard: Shard, command: Message) -> Any:
        """Return the result of a command without keys."""
        call = self.group(shard).lease_writer.write(command, self._timeout(), self.name)
        try:
            return type(command).decode_result(await call.future)
        except asyncio.CancelledError as cancellation:
            call.explain(cancellation)
            raise

    async def as_owner[Result](self, send: Callable[[bytes], Awaitable[Result]]) -> Result:
        """Return `send(owner)` for the owner of this user's leases, which the first denial reveals."""
        try:
            return await send(self.exchange.session_prefix or ANY_OWNER)
        except ForeignSession as error:
            self.exchange.session_prefix = error.prefix
            return await send(error.prefix)


Connect = Callable[[], Awaitable[Topology]]
