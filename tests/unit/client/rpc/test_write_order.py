"""A write that its caller has abandoned never takes effect after a later one. Real nodes run in virtual time."""

import asyncio
from contextlib import suppress

import pytest

import aegis_replication as aegis
from aegis_replication.transport.memory_clients import MemoryClientPort
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

KEYS = [f"k{number}" for number in range(8)]


class Status(aegis.StateMachine):
    text: str = ""

    @aegis.command
    def set(self, text: str) -> None:
        self.text = text

    @aegis.query
    def get(self) -> str:
        return self.text


class Stall:
    """Holds back what the open connections send, and then ends them, as a firewall may. `release` delivers it late."""

    def __init__(self, db, monkeypatch):
        self._port = port = next(each for each in db.node.client_ports if isinstance(each, MemoryClientPort))
        self._stalled, self._held, on_requests = dict(port._connections), [], port.on_requests

        def hold(number, requests):
            (self._held.extend if number in self._stalled else lambda _: on_requests(number, requests))(requests)

        monkeypatch.setattr(port, "on_requests", hold)

    def disconnect(self):
        for connection in self._stalled.values():
            connection.lose("reset")

    async def release(self):
        assert self._held, "no request was stalled"
        self._port._handler.on_requests(min(self._stalled), self._held)
        await asyncio.sleep(1)


async def cancel(write):
    with suppress(TimeoutError):
        await asyncio.wait_for(write(timeout=60), 0.1)


async def time_out(write):
    with pytest.raises(aegis.OutcomeUnknown):
        await write(timeout=0.1)


async def put_all(db, text, **options):
    batch = db.batch()
    for key in KEYS:
        batch.put(key, text)
    await batch.commit(**options)


async def put_one(db, text, **options):
    await db.put(KEYS[0], text, **options)


async def get_one(db):
    return (await db.get(KEYS[0])).value.decode()


async def set_instance(db, text, **options):
    await db.instance(Status, "s", **options).set(text)


async def set_sole(db, text, **options):
    await db.call(Status.set, text, **options)


KINDS = {
    "keys": ({}, put_one, put_one, get_one),
    "a key, then a batch across shards": ({"shards": 2}, put_one, put_all, get_one),
    "instances": ({"machines": [Status]}, set_instance, set_instance, lambda db: db.instance(Status, "s").get()),
    "one class": ({"state_machine": Status}, set_sole, set_sole, lambda db: db.query(Status.get)),
}


@pytest.mark.promise("A client's writes keep their order")
@pytest.mark.parametrize("abandon", [cancel, time_out])
@pytest.mark.parametrize("kind", KINDS)
def test_abandoned_write_does_not_undo_a_later_one(kind, abandon, monkeypatch):
    options, first, second, read = KINDS[kind]

    async def main():
        async with aegis.open(**options) as db:
            await first(db, "created")
            await second(db, "created")
            stall = Stall(db, monkeypatch)
            await abandon(lambda **timeout: first(db, "pending", **timeout))
            stall.disconnect()

            await second(db, "paid")
            await stall.release()

            assert await read(db) == "paid"

    run(main())


def test_write_waits_for_a_cancelled_task_that_nobody_has_awaited(monkeypatch):
    async def main():
        async with aegis.open() as db:
            await db.put("k", "created")
            port = db.node.client_ports[0]
            on_requests, held = port.on_requests, []
            monkeypatch.setattr(port, "on_requests", lambda *request: held.append(request))
            earlier = asyncio.create_task(db.put("k", "pending"))
            await asyncio.sleep(0.01)
            monkeypatch.setattr(port, "on_requests", on_requests)

            earlier.cancel()
            asyncio.get_running_loop().call_later(0.1, on_requests, *held[0])
            await db.put("k", "paid")
            await asyncio.sleep(1)

            assert (await db.get("k")).value == b"paid"

    run(main())


def test_last_of_many_unknown_writes_does_not_undo_a_later_one(monkeypatch):
    async def main():
        async with aegis.open() as db:
            await db.put("first", "1")
            stall = Stall(db, monkeypatch)
            writes = [db.put(f"order/{number}", "pending", timeout=0.1) for number in range(100)]
            await asyncio.gather(*writes, return_exceptions=True)
            stall.disconnect()

            await db.put("order/99", "paid")
            await stall.release()

            assert (await db.get("order/99")).value == b"paid"

    run(main())
