"""When direct calls open, avoid and close a channel. They run on the loop here, so that races can be scripted."""

import asyncio
from contextlib import asynccontextmanager

import msgspec
import pytest

from aegis_replication._client.rpc import direct
from aegis_replication._core.protocol import wire
from aegis_replication.state_machine.commands import Put
from tests.support.fake_nodes import FakeCluster
from tests.support.virtual_time import run


class ChannelCluster(FakeCluster):
    """A cluster that is also the channel to its leader."""

    has_channels, is_closed = True, False
    openings = direct_requests = 0
    while_asked = None

    async def open_channel(self, login, link, seconds):
        self.link = link
        self.openings += 1
        return self if self.has_channels else None

    def ask(self, kind, group, body, seconds):
        self.direct_requests += 1
        if self.while_asked:
            self.while_asked()
        status, result = self.apply(wire.Request(kind, group, 1, body))
        return status, msgspec.msgpack.encode(result)

    def close(self):
        self.is_closed = True


async def put(db, value=b""):
    await db._dispatcher.direct.write(db._dispatcher.unsharded, Put(b"k", value), None, 10, "")


@asynccontextmanager
async def after_first_direct_request():
    async with (cluster := ChannelCluster("a")).client() as db:
        while not cluster.direct_requests:
            await put(db)
        yield cluster, db


def test_each_failure_to_open_a_channel_doubles_the_calls_before_the_next_attempt():
    async def main():
        async with (cluster := ChannelCluster("a")).client() as db:
            cluster.has_channels = False
            await db.put("k", "")

            for _ in range((1 + 2 + 4) * direct.CALLS_BEFORE_CHANNEL):
                await put(db)

            assert cluster.openings == 3

    run(main())


def test_large_write_avoids_the_channel():
    async def main():
        async with after_first_direct_request() as (cluster, db):
            await put(db, large := bytes(direct.BODY_BYTES_MAX))

            assert ((await db.get("k")).value, cluster.direct_requests) == (large, 1)

    run(main())


def test_write_succeeds_if_its_channel_is_closed_just_before_it_is_sent(monkeypatch):
    async def main():
        async with after_first_direct_request() as (cluster, db):
            encode = direct.encode_command
            monkeypatch.setattr(direct, "encode_command", lambda *args: cluster.link.close_channel() or encode(*args))

            await put(db, b"new")

            assert ((await db.get("k")).value, cluster.direct_requests) == (b"new", 1)

    run(main())


@pytest.mark.parametrize("ended", ["link", "lifetime"])
def test_channel_that_ends_while_in_use_is_closed_by_its_caller(ended):
    def expire():
        asyncio.get_running_loop().now += direct.CHANNEL_SECONDS

    async def main():
        async with after_first_direct_request() as (cluster, db):
            cluster.while_asked = cluster.nodes["a"].drop if ended == "link" else expire
            assert not cluster.is_closed

            await put(db)

            assert cluster.is_closed

    run(main())


def test_interrupted_write_does_not_undo_the_next_one():
    class Interrupt(BaseException):
        pass

    async def main():
        async with after_first_direct_request() as (cluster, db):
            held = []

            def ask(kind, group, body, seconds):
                held.append(wire.Request(kind, group, 1, body))
                raise Interrupt

            cluster.ask = ask
            with pytest.raises(Interrupt):
                await put(db, b"pending")
            await asyncio.sleep(0)  # a blocking caller's next call reaches the loop no earlier

            await put(db, b"paid")
            cluster.apply(held[0])

            assert (await db.get("k")).value == b"paid"

    run(main())
