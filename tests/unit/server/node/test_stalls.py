"""A replica that makes no progress is reported in all places at once, and one that catches up slowly is not."""

import asyncio
import errno
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication._server.node.metrics import node_metrics
from aegis_replication._server.observability.diagnosis import diagnose
from aegis_replication._server.observability.survey import SurveyedNode
from aegis_replication._server.runtime.snapshot_work import SnapshotWork
from aegis_replication._server.runtime.transfer_work import TransferWork
from aegis_replication.cluster.cluster import _describe_problems
from aegis_replication.errors import DiskFull
from aegis_replication.shard.catalog import Sharding
from aegis_replication.storage.snapshot_stream import SnapshotStream
from tests.support import variants
from tests.support.stored_shards import _quick_disks, fill  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

NAMES = ("n1", "n2", "n3")
PATIENCE_SECONDS = 9
SHARDS = pytest.mark.parametrize("shards", [None, Sharding(shard_count=1)], ids=["one group", "shards"])


class Nodes(dict):
    def __init__(self, directory, options):
        self._directory, self._options = directory, options

    async def start(self, name):
        priority = int(name != "n3")
        db = aegis.open(self._directory / name, node_id=name, peers=NAMES, priority=priority, **self._options)
        self[name] = await db.start()

    def reports(self):
        """Return what the status, the readiness probe and the metric say about a stall of n3."""
        nodes = [SurveyedNode(name, "", db.node.status_report()) for name, db in self.items()]
        problems = [each.text for each in diagnose(nodes, None).problems if "stalled" in each.text]
        metric = sum(each.value for each in node_metrics(self["n3"].node) if each.name == "aegis_raft_stalled")
        return "".join(problems), self["n3"].node.readiness()["progress"], metric

    def assert_stalled(self, cause):
        status, probe, metric = self.reports()
        assert status.startswith("n3: ")
        assert cause in status
        assert cause in probe
        assert metric == 1
        assert any(cause in each for each in _describe_problems(self["n3"].node.status_report()))
        assert not self["n3"].node.is_catching_up

    async def assert_catching_up(self, seconds):
        for _ in range(seconds):
            assert self.reports() == ("", "", 0)
            assert self["n3"].node.is_catching_up
            assert any(self["n3"].node.readiness().values())
            await asyncio.sleep(1)

    async def assert_recovers(self):
        async with asyncio.timeout(60):
            while any(self["n3"].node.readiness().values()):  # noqa: ASYNC110
                await asyncio.sleep(0.5)
        assert self.reports() == ("", "", 0)


@asynccontextmanager
async def n3_needs_a_snapshot(directory, shards=None, **options):
    """Yield three nodes, of which n3 is stopped, and lacks entries that the others have discarded."""
    nodes = Nodes(directory, options | ({"shards": shards} if shards else {}))
    try:
        await asyncio.gather(*map(nodes.start, NAMES))
        await nodes["n1"].put("first", "value")
        await asyncio.sleep(1)
        await nodes["n3"].close()
        await fill(nodes["n1"], {b"%d" % number: bytes(1000) for number in range(30)})
        await asyncio.sleep(1)
        for _ in range(2):  # the first request takes a snapshot, and the second discards the entries before it
            for name in ("n1", "n2"):
                for replica in nodes[name].node.groups.replicas.values():
                    replica.snapshots.discard_log(replica.applied)
            await asyncio.sleep(1)
        yield nodes
    finally:
        await asyncio.gather(*[db.close() for db in nodes.values()])


def failing_chunks(error):
    """Return a context in which the chunks of the data's snapshot meet `error`, or vanish if that is None."""
    store = SnapshotWork._store_chunk

    async def fail(work, request):
        if request.group == 0:
            await store(work, request)
        elif error is not None:
            raise error

    return patch.object(SnapshotWork, "_store_chunk", fail)


@variants.quick("shards1-error1-no room")
@pytest.mark.parametrize(
    ("shards", "error", "cause"),
    [(None, MemoryError(), "MemoryError"), (Sharding(shard_count=1), DiskFull("no room"), "no room")],
)
def test_follower_that_rejects_a_snapshot_is_reported_at_once(tmp_path, shards, error, cause):
    async def main():
        async with n3_needs_a_snapshot(tmp_path, shards) as nodes:
            with failing_chunks(error):
                await nodes.start("n3")
                await asyncio.sleep(2)
                nodes.assert_stalled(cause)
            await nodes.assert_recovers()

    run(main())


@pytest.mark.long
@SHARDS
def test_stall_without_an_error_is_reported_after_30_timeouts(tmp_path, shards):
    async def main():
        async with n3_needs_a_snapshot(tmp_path, shards) as nodes:
            with failing_chunks(None):
                await nodes.start("n3")
                await asyncio.sleep(2)
                await nodes.assert_catching_up(PATIENCE_SECONDS - 2)
                await asyncio.sleep(4)
                nodes.assert_stalled("no progress")
            await nodes.assert_recovers()

    run(main())


@pytest.mark.long
def test_follower_reports_that_its_leader_cannot_read_its_state(tmp_path):
    async def main():
        async with n3_needs_a_snapshot(tmp_path, store="disk") as nodes:
            with patch.object(SnapshotStream, "measure", side_effect=OSError(errno.EIO, "I/O error")):
                await nodes.start("n3")
                await asyncio.sleep(3)
                nodes.assert_stalled("can't save a snapshot for it: [Errno 5] I/O error")
            await nodes.assert_recovers()

    run(main())


@pytest.mark.long
def test_long_measuring_of_a_frozen_state_is_no_stall(tmp_path):
    measure = TransferWork._measure

    async def measure_slowly(work, *arguments):
        for _ in range(30):
            work.measured_pieces += 1
            await asyncio.sleep(0.5)
        await measure(work, *arguments)

    async def main():
        async with n3_needs_a_snapshot(tmp_path, store="disk") as nodes:
            with patch.object(TransferWork, "_measure", measure_slowly):
                await nodes.start("n3")
                await asyncio.sleep(1)
                await nodes.assert_catching_up(PATIENCE_SECONDS + 4)
            await nodes.assert_recovers()

    run(main())


@pytest.mark.long
def test_slow_transfer_is_no_stall(tmp_path):
    async def main():
        async with n3_needs_a_snapshot(tmp_path, snapshot_bytes_per_second=2000) as nodes:
            await nodes.start("n3")
            await asyncio.sleep(1)
            await nodes.assert_catching_up(PATIENCE_SECONDS + 4)
            await nodes.assert_recovers()

    run(main())
