"""Long polls, over connections of their own: a node stops reading from one that has too many open requests."""

import asyncio
from random import Random
from typing import Final

from msgspec.structs import replace

from aegis_replication._client.rpc.calls import Refusal, ShardSplit
from aegis_replication._client.rpc.groups import Group
from aegis_replication._client.rpc.links import Connector, Links
from aegis_replication._client.rpc.replicas import CONNECT_SECONDS, Replicas
from aegis_replication._core.watch.feed import POLL_AGE_MS
from aegis_replication.errors import DeadlineExceeded, Overloaded, Unavailable
from aegis_replication.state_machine.commands import encode_query
from aegis_replication.state_machine.coordination import Changes

POLLS_PER_CONNECTION: Final = 500
CONNECTIONS_MAX: Final = 100  # to each node


class Polls:
    """A client's pool of connections for long polls. New connections are added to `all_links`."""

    def __init__(self, connector: Connector, random: Random, all_links: list[Links]) -> None:
        self._connector, self._random, self._all_links = connector, random, all_links
        self._open: dict[Replicas, int] = {}  # the number of polls that nodes may still hold

    async def poll(self, group: Group, query: Changes, timeout: float) -> bytes:
        """Return a fresh replica's reply. If the poll fails, try the other replicas for `timeout` seconds."""
        replicas, wait, locator = self._acquire(), query.wait_ms / 1000, group.locator
        if leader := group.router.leader_address:  # the leader applies changes first
            replicas.prefer(locator.group, leader)
        try:
            seconds = wait + min(timeout, CONNECT_SECONDS)
            body = await replicas.read(locator, "watch", encode_query(query), POLL_AGE_MS, seconds, wait=wait)
            wait = 0.0
        except ShardSplit:
            raise
        except (DeadlineExceeded, Unavailable):
            body = await replicas.read(locator, "watch", encode_query(replace(query, wait_ms=0)), POLL_AGE_MS, timeout)
        finally:
            if wait:  # an abandoned poll stays parked until its time is up
                asyncio.get_running_loop().call_later(wait, self._release, replicas)
            else:
                self._release(replicas)
        return body

    def _acquire(self) -> Replicas:
        """Count a poll on connections that have capacity, and return them."""
        replicas = next((each for each, count in self._open.items() if count < POLLS_PER_CONNECTION), None)
        if replicas is None:
            if len(self._open) >= CONNECTIONS_MAX:
                raise Overloaded("this client has too many watches: watch a common prefix instead")
            replicas = Replicas(self._connector, self._random)
            self._all_links.append(replicas.links)
        self._open[replicas] = self._open.get(replicas, 0) + 1
        return replicas

    def _release(self, replicas: Replicas) -> None:
        """Stop counting one poll."""
        self._open[replicas] -= 1

    def refuse(self, refusal: Refusal | None) -> None:
        """Fail all polls with the error from `refusal`. None accepts polls again."""
        for replicas in self._open:
            replicas.refuse(refusal)

    def close(self) -> None:
        """Close all connections."""
        for replicas in self._open:
            replicas.close()
