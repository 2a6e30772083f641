"""Linearizable reads through a client, in the form of a transaction's or snapshot's reads."""

from collections.abc import Sequence
from typing import Any

from aegis_replication._client.arguments import seconds_until
from aegis_replication._client.rpc.levels import QUORUM, READ_OPTIONS
from aegis_replication.state_machine.commands import KeyValue, Page


class LiveReads:
    """Reads from the leaders. The reads share `deadline`; without one, each has the client's timeout."""

    def __init__(self, client: Any, deadline: float | None = None) -> None:
        self.client, self.deadline = client, deadline

    @property
    def timeout(self) -> float | None:
        """The timeout of the next request."""
        return None if self.deadline is None else seconds_until(self.deadline)

    async def get_many(self, keys: Sequence[bytes]) -> Sequence[KeyValue | None]:
        """Read several keys."""
        return await self.client._get_many([*keys], READ_OPTIONS[QUORUM], self.timeout) if keys else []

    async def count(self, **arguments: Any) -> int:
        """Count the keys of a range."""
        return int(await self.client.count(**arguments, consistency=QUORUM, timeout=self.timeout))

    async def list(self, **arguments: Any) -> Page:
        """Read one page."""
        page: Page = await self.client.list(**arguments, consistency=QUORUM, timeout=self.timeout)
        return page
