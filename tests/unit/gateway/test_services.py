"""The gateway's services on a cluster in virtual time, without sockets."""

import asyncio
from itertools import product
from random import Random

import pytest

from aegis_replication import LocalCluster
from aegis_replication._gateway import backend, kv, statuses, watches
from aegis_replication._gateway.api import Api
from aegis_replication._gateway.schema import pb
from aegis_replication._gateway.streams import Stream
from aegis_replication.errors import AegisError
from aegis_replication.state_machine._tracking import queries, txn_plan
from tests.support import virtual_time
from tests.support.etcd_calls import METHODS
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401

ALL = {"key": b"\0", "range_end": b"\0"}


class Gateway:
    """Calls return the response, or the status of the error."""

    def __init__(self, cluster):
        self.cluster, self.db = cluster, cluster.client()
        # Inside the nodes' program, a client without a token would be an admin.
        self.api = Api(backend.Backends(lambda token: cluster.client(token=token or "-" * 40, timeout=2), 1), ())

    async def __call__(self, name, /, token="", **fields):
        try:
            return await self.api.call(METHODS[name], token, METHODS[name].request(**fields))
        except AegisError as error:
            return statuses.status_of(error)

    async def watch(self, *creations, token="", requires_leader=False):
        watcher = Watcher(self.api, token, requires_leader)
        watcher.created = [await watcher.ask(create_request=fields) for fields in creations]
        return watcher

    async def lose_majority(self):
        followers = sorted(self.cluster.nodes.keys() - {self.cluster.leader})
        for node in followers:
            await self.cluster.kill(node)
        return followers


class Watcher:
    """A watch stream with room for one unread response."""

    def __init__(self, api, token, requires_leader):
        self.requests, self.responses = asyncio.Queue(), asyncio.Queue(1)
        stream = Stream(self.iterate(), self.responses.put, requires_leader)
        self.task = asyncio.create_task(api.stream(METHODS["Watch"], token, stream))

    async def iterate(self):
        while True:
            yield await self.requests.get()

    async def ask(self, **fields):
        self.requests.put_nowait(pb.WatchRequest(**fields))
        return await self.responses.get()


def in_virtual_time(test):
    async def main(monkeypatch):
        async with LocalCluster(3) as cluster, asyncio.timeout(60):
            await test(Gateway(cluster), monkeypatch)

    def wrapper(monkeypatch):
        virtual_time.run(main(monkeypatch))

    return wrapper


@in_virtual_time
async def test_a_range_read_in_pages_equals_one_read_at_once(call, monkeypatch):
    for number in range(30):
        await call("Put", key=b"%d" % (number * 7 % 20), value=b"%d" % (number % 4))
    options = {}, {"limit": 3, "revision": 15}, {"limit": 9, "sort_order": 2, "sort_target": 4, "keys_only": True}
    requests = [("Range", ALL | each) for each in options] + [("Txn", {"success": [{"request_range": ALL}]})]
    expected = [await call(name, **fields) for name, fields in requests]

    monkeypatch.setattr(txn_plan, "QUERY_ROWS_MAX", 2)
    monkeypatch.setattr(kv, "KEYS_PER_REPLY_MAX", 4)

    assert [await call(name, **fields) for name, fields in requests] == expected
    monkeypatch.setattr(kv, "RANGE_BYTES_MAX", 100)
    assert await call("Range", **ALL) == statuses.RESULT_TOO_LARGE


@in_virtual_time
async def test_a_revision_is_divided_only_into_marked_fragments(call, monkeypatch):
    monkeypatch.setattr(queries, "SCANNED_ROWS_MAX", 2)
    monkeypatch.setattr(watches, "WRITE_BYTES_MAX", 800)
    for _ in range(2):
        await call("Txn", success=[{"request_put": {"key": b"%d" % each}} for each in range(5)])

    for fragment, expected in ((False, [(5, False)] * 2), (True, [(3, True), (2, False)] * 2)):
        watcher = await call.watch(ALL | {"start_revision": 1, "fragment": fragment})
        responses = [await watcher.responses.get() for _ in expected]
        assert [(len(each.events), each.fragment) for each in responses] == expected


@in_virtual_time
async def test_a_watcher_that_does_not_read_holds_few_pages_and_misses_nothing(call, monkeypatch):
    monkeypatch.setattr(watches, "HELD_BYTES_MAX", 3000)
    watcher = await call.watch(*[ALL] * 20)
    for _ in range(10):
        await call.db.put("k", bytes(1000))
    await asyncio.sleep(1)

    frames = [task.get_coro().cr_frame for task in asyncio.all_tasks()]
    assert 1 <= sum(frame.f_locals.get("page") is not None for frame in frames) <= 3
    seen, response = {id: [] for id in range(20)}, await watcher.ask(progress_request={})
    while response.watch_id != -1:
        seen[response.watch_id] += [event.kv.mod_revision for event in response.events]
        response = await watcher.responses.get()
    assert list(seen.values()) == [list(range(2, 12))] * 20
    assert response.header.revision == 11


@in_virtual_time
async def test_a_stream_limits_its_watches_and_reports_compaction_and_progress(call, monkeypatch):
    monkeypatch.setattr(watches, "WATCHES_MAX", 1)
    monkeypatch.setattr(watches, "PROGRESS_SECONDS", 1)
    quiet = await call.watch({"key": b"quiet", "progress_notify": True}, ALL)
    for _ in range(3):
        await call("Put", key=b"k")
    await call("Compact", revision=4)
    late = await call.watch(ALL | {"start_revision": 3})

    assert "too many watches" in quiet.created[1].cancel_reason
    assert (await late.responses.get()).compact_revision == 4
    assert (await quiet.responses.get()).header.revision == 4


@in_virtual_time
async def test_without_a_majority_each_call_fails_or_waits_as_in_etcd(call, monkeypatch):
    await call("Put", key=b"a")
    patient, strict = await call.watch({"key": b"c"}), await call.watch({"key": b"c"}, requires_leader=True)

    followers = await call.lose_majority()

    assert await call("Put", key=b"b") == statuses.TIMED_OUT
    assert await call("Put", key=b"b") == statuses.NO_LEADER
    assert (await call("Range", key=b"a", serializable=True)).count == 1
    assert (await call("Status")).errors == [statuses.NO_LEADER.text]
    with pytest.raises(AegisError, match="no leader"):
        await strict.task
    await call.cluster.start(followers[0])
    version = await call.db.put("c", "")
    assert (await patient.responses.get()).events[0].kv.mod_revision == version


@in_virtual_time
async def test_a_caller_has_the_rights_of_its_token(call, monkeypatch):
    assert await call("Authenticate", name="shop", password="x") == statuses.AUTH_DISABLED
    root, shop = await call.db.add_user("root", "admin"), await call.db.add_user("shop", "write", prefix="s/")
    await call("LeaseGrant", root, ID=1, TTL=60)

    assert await call("Range", key=b"s/1") == statuses.NO_USER
    assert await call("Range", "x" * 40, key=b"s/1") == await call("Range", "x", key=b"s/1") == statuses.INVALID_TOKEN
    assert await call("Authenticate", name="root", password=shop) == statuses.WRONG_PASSWORD
    assert await call("Authenticate", name="root", password="x" * 40) == statuses.WRONG_PASSWORD
    assert (await call("Authenticate", name="shop", password=shop)).token == shop
    assert (await call("LeaseGrant", shop, ID=2, TTL=60)).ID == 2
    assert (await call("Put", shop, key=b"s/1", lease=2)).header.revision == 2
    assert await call("Put", shop, key=b"t") == await call("Compact", shop, revision=2) == statuses.PERMISSION_DENIED
    assert await call("LeaseRevoke", shop, ID=1) == statuses.LEASE_NOT_FOUND
    watcher = await call.watch(ALL, {"key": b"s/1"}, token=shop)
    assert [each.canceled for each in watcher.created] == [True, False]
    await call.db.remove_user("shop")
    with pytest.raises(AegisError, match="not authenticated"):
        await watcher.task


@in_virtual_time
async def test_only_idle_clients_give_way_to_a_new_token(call, monkeypatch):
    monkeypatch.setattr(backend, "CLIENTS_MAX", 1)
    await asyncio.gather(*(call("Put", "a" * 40, key=b"k") for _ in range(40)))

    watcher = await call.watch(ALL, token="b" * 40)

    assert watcher.created[0].header.revision == 41
    assert await call("Put", "a" * 40, key=b"k") == statuses.TOO_MANY_REQUESTS


@in_virtual_time
async def test_a_range_returns_exactly_the_keys_within_any_bounds(etcd, monkeypatch):
    random, keys = Random(1), [b"\0", b"a", b"a\0", b"b", b"m", b"\xff", b"\xff\xff"]
    for key in keys:
        revision = (await etcd("Put", key=key, value=b"1")).header.revision
    await etcd.db.batch().delete("b").put("c", "1").commit()
    monkeypatch.setattr(kv, "KEYS_PER_REPLY_MAX", 2)

    for rows_max, start, end in product((2, 1000), keys, [b"", *keys]):
        monkeypatch.setattr(txn_plan, "QUERY_ROWS_MAX", rows_max)  # 2: the gateway reads pages
        order = random.choice(("ASCEND", "DESCEND"))
        found = await etcd("Range", key=start, range_end=end, revision=revision, sort_order=order)

        expected = [key for key in keys if start <= key and (end == b"\0" or key < (end or start + b"\0"))]
        assert [each.key for each in found.kvs] == sorted(expected, reverse=order == "DESCEND"), (start, end)
