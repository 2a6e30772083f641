"""A client that is dropped while open gives up its connections, but not before its last handle is dropped."""

import asyncio
import gc
from inspect import isawaitable
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._base.loop_thread import background_thread
from tests.support.leaks import nothing_left

# How each kind of handle is made, and how it is used.
HANDLES = [
    (lambda db: db.batch().put("a", "1").put("b", "2"), lambda batch: batch.commit()),
    (lambda db: db.transaction(), lambda tx: tx.get("a")),
    (lambda db: db.queue("jobs", int), lambda queue: queue.put(1)),
    (lambda db: db.crdt("visits", "PNCounter"), lambda counter: counter.increment()),
    (lambda db: db.scan(), lambda items: anext(items) if hasattr(items, "aclose") else next(items)),
]


async def result_of(value: Any) -> Any:
    return await value if isawaitable(value) else value


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2])
@pytest.mark.parametrize("api", [aegis, sync], ids=["async", "blocking"])
async def test_dropped_client_is_closed_with_its_last_handle(api: Any, shards: int | None) -> None:
    async def use_and_drop(address: str) -> None:
        for make, use in HANDLES:
            db = api.connect(address, timeout=60)
            await result_of(db.get("a", replica="any"))
            handle = make(db)
            del db
            gc.collect()
            await asyncio.sleep(0)
            await result_of(use(handle))

    async with aegis.open(listen="127.0.0.1:0", shards=shards, own_thread=True) as node:
        with pytest.warns(ResourceWarning, match="unclosed client of 127.0.0.1") as caught:
            async with nothing_left(has_node=True):
                await use_and_drop(node.node.client_ports[1].address)

    assert len(caught) == len(HANDLES)


@pytest.mark.filterwarnings("error")
async def test_finalizer_spares_an_embedded_database_and_any_client_at_exit() -> None:
    async with aegis.open(listen="127.0.0.1:0") as node, aegis.connect(node.node.client_ports[1].address) as db:
        await db.increment("count")

        node._dispatcher.__del__()
        db._dispatcher.__del__(is_finalizing=lambda: True)

        assert [await db.increment("count"), await node.increment("count")] == [2, 3]


def test_finalizers_may_run_on_the_thread_of_the_event_loop() -> None:
    db = sync.open().start()
    db.batch().put("a", "1").put("b", "2").commit()

    def items() -> Any:
        try:
            yield from db.scan()
        finally:
            db.close()

    unfinished = [items()]
    next(unfinished[0])
    background_thread().call_function(unfinished.clear)

    assert db.wait_failed() is None
