"""The same random requests go to a new etcd and to a gateway of a new cluster, and the answers must be equal.

ETCD_SEEDS is a number of seeds, or FIRST:END. Ids, terms, remaining seconds and the batching of events aren't compared.
"""

import asyncio
import json
import os
from collections import defaultdict
from contextlib import suppress
from random import Random

import pytest

from aegis_replication import LocalCluster
from aegis_replication._gateway.schema import pb
from aegis_replication._gateway.server import serve_etcd
from tests.external.interop.programs import fetch
from tests.support.etcd_calls import as_dict, etcd_client
from tests.support.free_ports import addresses
from tests.support.waiting import HUNG_SECONDS, until

SEEDS = range(*map(int, os.environ.get("ETCD_SEEDS", "50").split(":")))
STEPS = 300

# Beyond twelve keys, etcd's sort leaves ties in no defined order.
KEYS = [b"\0", b"a", b"a\0", b"a/1", b"a/2", b"b", b"b/1", b"c", b"d", b"e", b"\xff", b"\xff\xff"]
LEASES = [1, 2, -3, 2**63 - 1]


class Requests:
    """Draws the fields of requests, some of them invalid."""

    def __init__(self, seed):
        self.random, self.revision = Random(seed), 1
        self.pick = self.random.choice

    def some(self, chance, **choices):
        return {name: self.pick(values) for name, values in choices.items() if self.random.random() < chance}

    def revisions(self):
        return [-2, -1, 1, *range(self.revision - 12, self.revision + 3)]

    def span(self):
        return {"key": self.pick(KEYS * 9 + [b""]), **self.some(0.6, range_end=[*KEYS, *[b"\0"] * 5])}

    def range(self):
        filters = {f"{end}_{kind}_revision": self.revisions() for end in ("min", "max") for kind in ("mod", "create")}
        return {
            **self.span(),
            **self.some(0.5, limit=[-1, 1, 2, 3, 2**63 - 1], sort_order=range(3), sort_target=range(5)),
            **self.some(0.2, revision=self.revisions(), keys_only=[True], serializable=[True]),
            **self.some(0.1, count_only=[True], **filters),
            **self.some(0.005, sort_order=[3], sort_target=[5]),
        }

    def put(self):
        return {
            "key": self.span()["key"],
            **self.some(0.7, value=[b"x", b"y", b"\xfb\xff"], prev_kv=[True]),
            **self.some(0.2, lease=LEASES),
            **self.some(0.06, ignore_value=[True], ignore_lease=[True]),
        }

    def delete_range(self):
        return self.span() | self.some(0.5, prev_kv=[True])

    def compare(self):
        target, revisions = self.pick(range(5)), [0, self.pick(self.revisions())]
        name = ("version", "create_revision", "mod_revision", "value", "lease")[target]
        operand = self.pick((range(3), revisions, revisions, [b"", b"x", b"y"], [0, *LEASES])[target])
        fields = {"target": target, "result": self.pick(range(4)), name: operand}
        return self.span() | fields | self.some(0.05, target=range(5))

    def operation(self, depth):
        kind = self.pick(["range", "put"] * 3 + ["delete_range"] + ["txn"] * (depth < 3))
        fields = self.txn(depth + 1) if kind == "txn" else getattr(self, kind)()
        if kind == "put" and self.may_delete:  # etcd crashes on keeping the value of a key that the Txn has deleted
            fields |= {"ignore_value": False, "ignore_lease": False}
        self.may_delete |= kind == "delete_range"
        return self.some(0.997, **{f"request_{kind}": [fields]})

    def txn(self, depth=0):
        self.may_delete = depth and self.may_delete
        sizes = {name: self.pick(range(4)) for name in ("success", "failure")}
        compares = [self.compare() for _ in range(self.pick([0, 1, 1, 2]))] * self.pick([1] * 60 + [64, 127, 129])
        return {"compare": compares} | {name: [self.operation(depth) for _ in range(sizes[name])] for name in sizes}

    def watch(self):
        options = self.some(0.3, filters=[[0], [1], [0, 1]], watch_id=[2, 3, 50], fragment=[True])
        return self.span() | options | self.some(0.7, start_revision=self.revisions(), prev_kv=[True])

    def call(self):
        lease = {"ID": self.pick([0, *LEASES])}
        ttls = [1000, 2000, 9 * 10**9, 9 * 10**9 + 1]
        calls = {
            "Put": (30, self.put),
            "Range": (25, self.range),
            "Txn": (25, self.txn),
            "DeleteRange": (3, self.delete_range),
            "Compact": (3, lambda: {"revision": max(self.pick(self.revisions()), 2), "physical": True}),
            "LeaseGrant": (5, lambda: {"ID": self.pick(LEASES), "TTL": self.pick(ttls)}),
            "LeaseRevoke": (2, lambda: lease),
            "LeaseKeepAlive": (2, lambda: lease),
            "LeaseTimeToLive": (2, lambda: lease | self.some(0.7, keys=[True])),
            "LeaseLeases": (1, dict),
            "Watch": (4, self.watch),
            "Cancel": (1, lambda: {"watch_id": self.pick(range(1, 6))}),
        }
        (name,) = self.random.choices(list(calls), [weight for weight, _ in calls.values()])
        return name, calls[name][1]()


def comparable(answer):
    """Return an answer without the parts that differ between two runs of etcd itself."""
    if "header" in answer:
        answer["header"] |= {
            name: bool(answer["header"].get(name)) for name in ("cluster_id", "member_id", "raft_term")
        }
    if "grantedTTL" in answer:
        answer["TTL"] = 0 < int(answer["grantedTTL"]) - int(answer["TTL"]) < 300
    return answer | {name: sorted(answer[name], key=str) for name in ("keys", "leases") if name in answer}


class Watches:
    """One watch stream, and what each of its watches has received."""

    def __init__(self, etcd):
        self.call, self.received = etcd.stub("Watch")(), defaultdict(list)
        self.progress, self.refusals = asyncio.Queue(), asyncio.Queue()
        self.compacted = []
        self.reading = asyncio.create_task(self.read())

    async def read(self):
        async for response in self.call:
            if response.watch_id == -1 and not response.created:
                self.progress.put_nowait(response.header.revision)
                continue
            self.received[response.watch_id] += [*map(as_dict, response.events)] or [comparable(as_dict(response))]
            if response.compact_revision:
                self.compacted.append(response.watch_id)
            if "compacted" in response.cancel_reason:
                self.refusals.put_nowait(None)

    async def send(self, **fields):
        """Send a request, and wait until it has been handled: a second, invalid request is refused after it."""
        for request in (fields, {"create_request": {"start_revision": -1}}):
            await self.call.write(pb.WatchRequest(**request))
            if request.get("create_request", {}).get("start_revision", 0) < 0:
                await self.refusals.get()

    async def settle(self, revision):
        """Wait for all events up to `revision`. etcd ignores progress requests while a watch lags or is compacted."""
        reported = 0
        while reported < revision or self.compacted:
            while self.compacted:
                await self.send(cancel_request={"watch_id": self.compacted.pop()})
            await self.call.write(pb.WatchRequest(progress_request={}))
            with suppress(TimeoutError):
                while reported < revision:
                    reported = await asyncio.wait_for(self.progress.get(), 0.05)
        return self.received


async def compare(seed, theirs, ours):
    requests, streams = Requests(seed), [Watches(theirs), Watches(ours)]

    async def call(name, **fields):
        protocol = requests.pick(["grpc", "json"])
        expected, found = [comparable(await getattr(each, protocol)(name, **fields)) for each in (theirs, ours)]
        assert found == expected, f"seed {seed}, revision {requests.revision}: {protocol} {name} {fields}"
        requests.revision = int(expected.get("header", {}).get("revision", requests.revision))

    async def settle():
        await call("Put", key=b"c")  # a new revision distinguishes the progress report from earlier ones
        expected, found = [await stream.settle(requests.revision) for stream in streams]
        for id in expected.keys() | found.keys():
            assert found.pop(id, []) == expected.pop(id, []), f"seed {seed}, revision {requests.revision}: watch {id}"

    async def send(**fields):
        await asyncio.gather(*(stream.send(**fields) for stream in streams))

    await send(create_request={"range_end": b"\0", "prev_kv": True, "start_revision": 1})
    await call("LeaseGrant", ID=99, TTL=requests.pick([-1, 0, 1, 2]))
    await asyncio.gather(theirs.grpc("LeaseRevoke", ID=99), ours.grpc("LeaseRevoke", ID=99))
    for _ in range(STEPS):
        name, fields = requests.call()
        async with asyncio.timeout(HUNG_SECONDS):
            if name in ("Compact", "Cancel"):
                await settle()
            if name == "Cancel":
                await send(cancel_request=fields)
            elif name == "Watch":
                await send(create_request=fields)
                await call("Put", key=fields["key"] or b"a")
                await settle()
            else:
                await call(name, **fields)
    await settle()
    for stream in streams:
        stream.reading.cancel()


@pytest.fixture
def etcd_url(spawn, tmp_path):
    client, peer = (f"http://{address}" for address in addresses(2))
    spawn(
        *("etcd", "--name=e", f"--data-dir={tmp_path}/etcd", "--unsafe-no-fsync", f"--initial-cluster=e={peer}"),
        *(f"--listen-client-urls={client}", f"--advertise-client-urls={client}"),
        *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
    )
    until("etcd is healthy", lambda: fetch(f"{client}/health"))
    return client


@pytest.mark.parametrize("seed", SEEDS)
async def test_gateway_answers_like_etcd(seed, etcd_url):
    async with (
        LocalCluster(1) as cluster,
        serve_etcd(lambda token: cluster.client(token=token), "127.0.0.1:0") as url,
        etcd_client(etcd_url) as theirs,
        etcd_client(url) as ours,
    ):
        await compare(seed, theirs, ours)


async def lock_and_elect(etcd, call):
    """Return the answers to a fixed sequence of calls of the Lock and Election services."""
    answers, watch = [], etcd.stub("Watch")([pb.WatchRequest(create_request={"key": b"a/", "range_end": b"c"})])
    await watch.read()

    async def step(name, /, **fields):
        answers.append(comparable(await call(name, **fields)))

    async def until_event(kind, key):
        while (kind, key) not in [(each.type, each.kv.key) for each in (await watch.read()).events]:
            pass

    async def queue_up(method, name, lease, **fields):
        task = asyncio.create_task(call(method, name=name, lease=lease, **fields))
        await until_event(pb.Event.PUT, b"%b/%x" % (name, lease))
        return task

    for lease in (26, -27, 28, 29, 30):
        await call("LeaseGrant", ID=lease, TTL=600)
    for name, fields in [("Lock", {"lease": 7}), ("Campaign", {"lease": 7}), ("Unlock", {"key": b"absent"})]:
        await step(name, **fields)
    for name in ("Unlock", "Leader", "Proclaim", "Resign", "AuthStatus"):
        await step(name)
    await step("Lock", name=b"a", lease=26)
    cancelled, expired, waiter = [await queue_up("Lock", b"a", lease) for lease in (28, 29, -27)]
    cancelled.cancel()
    await until_event(pb.Event.DELETE, b"a/1c")
    await step("LeaseRevoke", ID=29)
    await step("Unlock", key=b"a/1a")
    answers += [comparable(await task) for task in (expired, waiter)]

    await step("Campaign", name=b"b", lease=26, value=b"first")
    leader = {"name": b"b", "key": b"b/1a", "rev": int(answers[-1]["leader"]["rev"]), "lease": 26}
    observer = etcd.stub("Observe")([pb.LeaderRequest(name=b"b")])
    answers.append(comparable(as_dict(await observer.read())))
    successor = await queue_up("Campaign", b"b", 30, value=b"second")
    for name, fields in [("Proclaim", {"value": b"again"}), ("Resign", {})]:
        await step(name, leader=leader | {"rev": 1}, **fields)
        await step(name, leader=leader, **fields)
        answers.append(comparable(as_dict(await observer.read())))
    answers.append(comparable(await successor))
    await step("Proclaim", leader=leader)
    await step("Leader", name=b"b")
    await step("Range", key=b"a", range_end=b"c", token="Basic YTpi")
    async with etcd.session.post("/v3/election/observe", json={"name": "Yg=="}) as stream:
        answers.append(comparable(json.loads(await stream.content.readline())["result"]))
    return answers


async def check_health(etcd):
    """Return the answers to health checks."""
    answers = []
    for path in ("/livez", "/livez?verbose", "/readyz?verbose&exclude=non_learner", "/readyz/linearizable_read"):
        async with etcd.session.get(path) as reply:
            answers.append((reply.status, sorted((await reply.text()).splitlines())))
    for request in (b"", b"\n\1x"):
        check = etcd.channel.unary_unary("/grpc.health.v1.Health/Check")(request)
        answers.append((await check.code(), await check.details() or await check))
        answers.append(await etcd.channel.unary_stream("/grpc.health.v1.Health/Watch")(request).read())
    return answers


@pytest.mark.parametrize("protocol", ["grpc", "json"])
async def test_locks_elections_and_health_checks_answer_like_etcd(protocol, etcd_url):
    answers = []
    async with LocalCluster(1) as cluster, serve_etcd(lambda token: cluster.client(token=token), "127.0.0.1:0") as url:
        for each in (etcd_url, url):
            async with etcd_client(each) as etcd, asyncio.timeout(HUNG_SECONDS):
                answers.append(await lock_and_elect(etcd, getattr(etcd, protocol)) + await check_health(etcd))

    for number, (expected, found) in enumerate(zip(*answers, strict=True)):
        assert found == expected, f"answer {number}"
