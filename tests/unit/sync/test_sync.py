"""Tests of the blocking API: it matches the async one, from any number of threads."""

import asyncio
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from aegis_replication import InvalidArgument, StateMachine, Unavailable, command, query, sync
from aegis_replication._base.loop_thread import LoopThread


class Counter(StateMachine):
    total: int = 0

    @command
    def add(self, count: int) -> int:
        """Add."""
        self.total += count
        return self.total

    @query
    def current(self) -> int:
        return self.total


def test_blocking_calls_return_the_same_results_as_async_ones() -> None:
    with sync.open() as db:
        version = db.put("k", "v")
        found = db.get("k")

        assert found is not None
        assert (found.value, found.version) == (b"v", version)
        assert db.cas("k", "w", expect="v")
        assert db.increment("n", 3) == 3
        assert [item and item.value for item in db.get_many(["k", "x"])] == [b"w", None]
        assert db.batch().put("a", "1").delete("k").commit()
        assert len(db.batch().put("a", "1")) == 1
        assert db.count() == 2
        assert db.list(prefix="a").cursor is None
        assert [status.role for status in db.status()] == ["leader"]
        with pytest.raises(InvalidArgument, match="timeout"):
            db.get("k", timeout=0)
        assert db.node.is_leader


@pytest.mark.long
def test_scan_is_an_iterator_that_may_be_left_early() -> None:
    with sync.open() as db:
        for number in range(600):
            db.put(f"k{number:03}", "v")

        assert [item.key for item in db.scan(prefix="k", limit=100)] == [f"k{n:03}".encode() for n in range(600)]
        for item in db.scan():
            assert item.key == b"k000"
            break


@pytest.mark.long
def test_many_threads_share_a_client_while_a_leader_is_killed() -> None:
    with sync.LocalCluster(3) as cluster:
        db = cluster.client(timeout=60)

        def count(_: int) -> None:
            for _ in range(25):
                db.increment("n")

        with ThreadPoolExecutor(8) as threads:
            counting = [threads.submit(count, number) for number in range(8)]
            killed = cluster.wait_leader(timeout=60)
            cluster.kill(killed)
            for each in counting:
                each.result()
        cluster.start(killed)

        found = db.get("n")
        assert found is not None
        assert found.value == b"200"
        assert sorted(cluster.nodes) == ["n1", "n2", "n3"]
        cluster.partition(["n1"])
        cluster.heal()
        assert cluster.wait_leader(timeout=60) == cluster.leader


def test_machine_proxy_exposes_methods_as_blocking_calls() -> None:
    with sync.LocalCluster(1, state_machine=Counter) as cluster:
        counter = cluster.client().machine(Counter)

        assert counter.add(2) == 2
        assert counter.add(1, timeout=5) == 3
        assert counter.current() == 3
        assert counter.add.__doc__ == "Add."
        assert dir(counter) == ["add", "current"]
        assert cluster.client().call(Counter.add, 1) == 4


@pytest.mark.long
def test_connect_reaches_a_node_by_its_address(tmp_path: Path) -> None:
    with sync.open(tmp_path, listen="127.0.0.1:0") as node:
        address = node.node.client_ports[1].address  # type: ignore[attr-defined]

        with sync.connect(address) as db:
            assert db.put("k", "v") == 1
            assert node.count() == 1


def test_call_after_close_raises_unavailable() -> None:
    with sync.open() as db:
        pass

    with pytest.raises(Unavailable, match="closed"):
        db.put("k", "v")


def test_blocking_call_on_its_own_loop_raises_instead_of_deadlocking() -> None:
    thread = LoopThread("mine")
    thread.start()

    async def careless() -> None:
        thread.call(asyncio.sleep(0))

    with pytest.raises(RuntimeError, match="would deadlock"):
        thread.call(careless())
    thread.stop()
    with pytest.raises(Unavailable, match="background thread has stopped"):
        thread.call(asyncio.sleep(0))


@pytest.mark.skipif(
    not hasattr(os, "fork") or sys.platform == "darwin", reason="no fork here that is safe with threads"
)
def test_forked_child_cannot_use_the_parents_database_but_can_open_its_own() -> None:
    with sync.open() as db:
        db.put("k", "v")
        child = os.fork()
        if child == 0:
            code = 1
            try:
                try:
                    db.get("k")
                except InvalidArgument:  # Unavailable would ask for another attempt, and another
                    with sync.open() as another:
                        code = 0 if another.put("k", "v") == 1 else 2
            finally:
                os._exit(code)

        _, status = os.waitpid(child, 0)

    assert os.waitstatus_to_exitcode(status) == 0
    assert "aegis-sync" in {thread.name for thread in threading.enumerate()}
