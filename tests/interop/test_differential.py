"""The same random requests go to a new etcd and to a gateway of a new cluster, and the answers must be equal.

ETCD_SEEDS is a number of seeds, or FIRST:END. Ids, terms, remaining seconds and the batching of events aren't compared.
"""

import asyncio
import os
from collections import defaultdict
from contextlib import suppress
from random import Random

import pytest

from aegis_replication import LocalCluster
from aegis_replication._gateway.schema import pb
from aegis_replication._gateway.server import serve_etcd
from tests.interop.programs import fetch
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
async def test_the_gateway_answers_like_etcd(seed, etcd_url):
    async with (
        LocalCluster(1) as cluster,
        serve_etcd(lambda token: cluster.client(token=token), "127.0.0.1:0") as url,
        etcd_client(etcd_url) as theirs,
        etcd_client(url) as ours,
    ):
        await compare(seed, theirs, ours)
