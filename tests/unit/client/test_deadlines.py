"""Two rules hold for every call that takes `timeout=`, on slow connections and in outages, in virtual time.

1. The timeout bounds the whole call.
2. After a Retryable error or DeadlineExceeded, nothing is applied, even when the cluster has healed.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication import Client, LocalCluster
from aegis_replication._client.batch import WriteBatch
from aegis_replication._client.collections.collection import Collection
from aegis_replication._client.objects import handle
from aegis_replication._client.rpc import groups
from aegis_replication._client.rpc.local_ports import LocalDialer
from aegis_replication._client.sharding import shards
from aegis_replication._core.protocol.management import Describe
from aegis_replication.crdt import PNCounter
from aegis_replication.state_machine.commands import SESSION_BYTES, Put
from tests.support.instance_lab import Notes
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

TIMEOUT = 2.0
CLEANUP_SECONDS = 0.25
NODES = ("n1", "n2", "n3")
BY_TEXT = aegis.Index("text", unique=True)

Calls = dict[str, Callable[["Caller"], Awaitable[Any]]]
"""Calls by their method's name, which a description of the variant may follow."""

READS: Calls = {
    "Client.get": lambda c: c.db.get(c.key, **c.options),
    "Client.get from any replica": lambda c: c.db.get(c.key, replica="any", **c.options),
    "Client.get at all": lambda c: c.db.get(c.key, consistency="all", **c.options),
    "Client.get_many": lambda c: c.db.get_many(c.keys, **c.options),
    "Client.list": lambda c: c.db.list(prefix=c.prefix, **c.options),
    "Client.count": lambda c: c.db.count(prefix=c.prefix, **c.options),
    "Client.ttl of a leased key": lambda c: c.db.ttl(c.prefix + "leased", **c.options),
    "Client.snapshot": lambda c: c.db.snapshot(prefix=c.prefix, **c.options).__aenter__(),
    "Client.query": lambda c: c.db.query(Notes.read, c.key, **c.options),
    "Client.instance query": lambda c: c.db.instance(Notes, c.key, **c.options).read(""),
    "Client.instance query sent twice": lambda c: c.db.instance(NewForms, c.key, **c.options).total(NewForm()),
    "Client.crdts": lambda c: c.db.crdts(**c.options),
    "Client.queues": lambda c: c.db.queues(**c.options),
    "Client.shard_map": lambda c: c.db.shard_map(**c.options),
    "Client.shard_of": lambda c: c.db.shard_of(c.key, **c.options),
    "Client.manage": lambda c: c.db.manage(Describe(), **c.options) if c.is_sharded else asyncio.sleep(0),
    "Client.unsettled_transactions": lambda c: c.db.unsettled_transactions(**c.options),
    "Client.resolve_transaction": lambda c: c.db.resolve_transaction(TRANSACTION, **c.options),
    "Client.status": lambda c: c.db.status(**c.options),
    "Client.members": lambda c: c.db.members(**c.options),
    "Client.users": lambda c: c.db.users(**c.options),
    "Client.backup": lambda c: c.db.backup(c.path, timeout=TIMEOUT),
    "Collection.get": lambda c: c.numbers.get("0", **c.options),
    "Collection.get_entry": lambda c: c.numbers.get_entry("0", **c.options),
    "Collection.get_many": lambda c: c.numbers.get_many([*"0123456789"], **c.options),
    "Collection.count": lambda c: c.numbers.count(**c.options),
    "Collection.list": lambda c: c.numbers.list(**c.options),
    "Collection.find with an index": lambda c: c.forms.find(text=aegis.Interval(), **c.options),
    "Collection.find_one with an index": lambda c: c.forms.find_one(text="a", **c.options),
    "Collection.count with an index": lambda c: c.forms.count(text=aegis.Interval(), **c.options),
    "ObjectHandle.value": lambda c: c.counter.value(consistency="quorum", **c.options),
}
WRITES: Calls = {
    "Client.put": lambda c: c.db.put(c.key, "2", **c.options),
    "Client.put at all": lambda c: c.db.put(c.key, "2", consistency="all", **c.options),
    "Client.put with a lease": lambda c: c.db.put(c.key, "2", lease=c.lease, **c.options),
    "Client.cas with a lease": lambda c: c.db.cas(c.key, "2", expect="1", lease=c.lease, **c.options),
    "Collection.put with an index": lambda c: c.forms.put("a", Form("b"), **c.options),
    "Collection.update": lambda c: c.db.collection(c.prefix, Form).update("form", set={"text": "b"}, **c.options),
    "Collection.update with an index": lambda c: c.forms.update("a", set={"text": "b"}, **c.options),
    "Collection.touch with an index": lambda c: c.forms.touch("a", 600, **c.options),
    "Collection.delete_range with an index": lambda c: c.forms.delete_range(all_keys=True, **c.options),
    "Client.delete": lambda c: c.db.delete(c.key, **c.options),
    "Client.take": lambda c: c.db.take(c.key, **c.options),
    "Client.touch": lambda c: c.db.touch(c.key, 600, **c.options),
    "Client.increment": lambda c: c.db.increment(c.key, **c.options),
    "Client.increment with a ttl": lambda c: c.db.increment(c.prefix + "new", ttl=600, **c.options),
    "Client.delete_range": lambda c: c.db.delete_range(prefix=c.prefix, **c.options),
    "Client.delete_range with a limit": lambda c: c.db.delete_range(prefix=c.prefix, limit=5, **c.options),
    "Client.write_batch": lambda c: c.db.write_batch([Put(key.encode(), b"2") for key in c.keys], **c.options),
    "Client.transaction": lambda c: c.in_transaction(),
    "Client.transact": lambda c: c.db.transact(c.work, **c.options),
    "Client.call": lambda c: c.db.call(Notes.write, c.key, "2", **c.options),
    "Client.instance command": lambda c: c.db.instance(Notes, c.key, **c.options).write("", "2"),
    "Client.instance command sent twice": lambda c: c.db.instance(NewForms, c.key, **c.options).add(NewForm()),
    "Client.delete_instance": lambda c: c.db.delete_instance(Notes, c.key, **c.options),
    "Collection.put": lambda c: c.numbers.put("0", 2, **c.options),
    "Collection.cas": lambda c: c.numbers.cas("0", 2, expect=1, **c.options),
    "Collection.delete": lambda c: c.numbers.delete("0", **c.options),
    "Collection.take": lambda c: c.numbers.take("0", **c.options),
    "Collection.increment": lambda c: c.numbers.increment("0", ttl=60, **c.options),
    "Collection.delete_range": lambda c: c.numbers.delete_range(all_keys=True, **c.options),
    "WriteBatch.commit at all": lambda c: c.batch().commit(consistency="all", **c.options),
    "WriteBatch.commit with a lease": lambda c: c.batch().put(c.key, "2", lease=c.lease).commit(**c.options),
    "WriteBatch.commit with a ttl": lambda c: c.batch().increment(c.prefix + "new", ttl=600).commit(**c.options),
    "ObjectHandle.change": lambda c: c.counter.increment(consistency="quorum", **c.options),
    "ObjectHandle.delete_object": lambda c: c.counter.delete_object(consistency="quorum", **c.options),
}
CHANGES: Calls = {  # of the whole cluster, so each needs its own
    "Client.add_node": lambda c: c.db.add_node("n9", "n9:7481", **c.options),
    "Client.replace_node": lambda c: c.db.replace_node("n3", "n9", "n9:7481", **c.options),
    "Client.remove_node": lambda c: c.db.remove_node("n3", **c.options),
    "Client.promote": lambda c: c.db.promote("n3", **c.options),
    "Client.demote": lambda c: c.db.demote("n3", **c.options),
    "Client.set_address": lambda c: c.db.set_address("n3", "n3:7481", **c.options),
    "Client.transfer_leader": lambda c: c.db.transfer_leader(**c.options),
    "Client.choose_copy": lambda c: c.db.choose_copy("n3", timeout=TIMEOUT),
    "Client.set_lease": lambda c: c.db.set_lease(True, **c.options),
    "Client.cluster_settings": lambda c: c.db.cluster_settings(value_bytes=4096, **c.options),
    "Client.add_user": lambda c: c.db.add_user("bob", **c.options),
    "Client.remove_user": lambda c: c.db.remove_user("ada", **c.options),
    "Client.remove_all_users": lambda c: c.db.remove_all_users(**c.options),
    "Client.add_token": lambda c: c.db.add_token("ada", **c.options),
    "Client.revoke_token": lambda c: c.db.revoke_token("ada", c.token_id, **c.options),
    "Client.grant_role": lambda c: c.db.grant_role("ada", "write", **c.options),
    "Client.revoke_role": lambda c: c.db.revoke_role("ada", "read", **c.options),
}
PER_PAGE = {"Client.scan", "Client.instances", "Collection.scan"}
PER_STEP = {"Client.export_crdts", "Client.import_crdts", "Client.recover_resources", "ObjectHandle.changes"}
COORDINATION = {  # see test_coordination_model.py
    *("Client.lock", "Client.semaphore", "Client.watch", "Client.mirror", "Collection.watch", "Collection.mirror")
}
FROM_BACKUP = {"Client.export_sqlite"}  # its timeout is that of its backup
# See sharding/test_all_shards.py.
OWN_MACHINES = {"Client.call_all", "Client.query_all", "Client.call_batch", "Client.query_batch"}
TRANSACTION = f"2-{'00' * SESSION_BYTES}-1"


@dataclass
class Form:
    text: str = ""


@dataclass
class NewForm(Form):
    """Has a field that the nodes refuse, so that the client sends each call twice."""

    is_draft: bool = False


def forms_of(kind: Any) -> Any:
    class Forms(aegis.StateMachine):
        count: int = 0

        @aegis.command
        def add(self, form: kind) -> None:
            self.count += 1

        @aegis.query
        def total(self, form: kind) -> int:
            return self.count

    return Forms


Forms, NewForms = forms_of(Form), forms_of(NewForm)


def now() -> float:
    return asyncio.get_running_loop().time()


class SlowDialer(LocalDialer):
    """Delays each handshake and each reply by `delay` seconds."""

    delay = 0.0

    async def dial(self, address: str, *, timeout: float, on_replies: Any, on_lost: Any) -> Any:
        def deliver(replies: Any) -> None:
            asyncio.get_running_loop().call_later(self.delay, on_replies, replies)

        await asyncio.sleep(min(self.delay, timeout))
        if self.delay >= timeout:
            raise aegis.Unavailable(f"{address} didn't respond")
        return await super().dial(address, timeout=timeout, on_replies=deliver, on_lost=on_lost)


class Caller:
    """One call, with a client and data of its own. `admin` is a client without delays."""

    def __init__(self, name: str, cluster: LocalCluster, admin: Client, is_default: bool, directory: Path) -> None:
        self.name, self.admin, self.path = name, admin, directory / "backup"
        self.dialer = SlowDialer(cluster._local_ports)
        self.db = Client(self.dialer, NODES[:1], timeout=TIMEOUT if is_default else 60, random=Random(0))
        self.options: dict[str, Any] = {} if is_default else {"timeout": TIMEOUT}
        self.prefix = f"{name}/"
        self.keys = [f"{self.prefix}{number}" for number in range(10)]
        self.key = self.keys[0]
        self.numbers, self.counter = self.db.collection(self.prefix, int), self.db.crdt(self.key, PNCounter)
        self.forms = self.db.collection("forms/" + self.prefix, Form, indexes=[BY_TEXT])
        self.lease = self.db.lease(600)
        self.error: aegis.AegisError | None = None

    async def prepare(self, is_used: bool) -> None:
        admin = self.admin
        self.is_sharded = await admin.shard_map() is not None
        await admin.write_batch([Put(key.encode(), b"1") for key in self.keys])
        await admin.instance(Notes, self.key).write("", "1")
        await admin.crdt(self.key, PNCounter).increment(consistency="all")
        if self.name == "Collection.update":
            await admin.collection(self.prefix, Form).put("form", Form("a"))
        if "index" in self.name:
            forms = admin.collection("forms/" + self.prefix, Form, indexes=[BY_TEXT])
            await forms.put("a", Form("a"))
            await forms.build_indexes()
        if "leased" in self.name:
            await admin.put(self.prefix + "leased", "1", lease=await admin.lease(600).__aenter__())
        if self.name in CHANGES:
            await admin.add_user("root", "admin")
            await admin.add_user("ada", "read")
            self.token_id = (await admin.users())[0].token_ids[0]
        if "with a lease" in self.name:
            await self.lease.__aenter__()
        if is_used:
            await self.db.delete_range(prefix="nothing")
            await self.db.count()
        self.before = await self.state()

    async def state(self) -> Any:
        admin = self.admin
        if self.name in CHANGES:
            members = await admin.members()
            return (
                [(row.node, row.role) for row in members.members],
                members.lease_ms,
                members.settings,
                await admin.users(),
            )
        return (
            await admin.list(prefix=self.prefix),
            await admin.list(prefix="forms/" + self.prefix),
            await admin.query(Notes.read, self.key),
            await admin.instance(Notes, self.key).read(""),
            await admin.instance(Forms, self.key).total(Form()),
            await admin.crdt(self.key, PNCounter).value(consistency="all"),
        )

    async def call(self, delay: float) -> None:
        self.dialer.delay, began = delay, now()
        try:
            await (READS | WRITES | CHANGES)[self.name](self)
        except aegis.AegisError as error:
            self.error = error
        self.seconds, self.dialer.delay = now() - began, 0.0

    async def faults(self) -> list[str]:
        found = [f"took {self.seconds:.2f} s"] if self.seconds > TIMEOUT + CLEANUP_SECONDS else []
        # For a change of members, DeadlineExceeded is documented to mean that the change has started.
        no_effect = aegis.Retryable if self.name in CHANGES else aegis.Retryable | aegis.DeadlineExceeded
        if isinstance(self.error, no_effect) and await self.state() != self.before:
            found.append("had an effect")
        return [f"{self.name} {fault}: {self.error!r}" for fault in found]

    def batch(self) -> WriteBatch:
        batch = self.db.batch()
        for key in self.keys:
            batch.increment(key)
        return batch

    async def work(self, tx: Any) -> None:
        await tx.get_many(self.keys[:4])
        for key in self.keys:
            await tx.put(key, "2")

    async def in_transaction(self) -> None:
        async with self.db.transaction(timeout=TIMEOUT) as tx:
            await self.work(tx)


@pytest.fixture(autouse=True)
def _small_replies(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a few keys or objects take several requests."""
    monkeypatch.setattr(groups, "KEYS_PER_REPLY_MAX", 2)
    monkeypatch.setattr(shards, "KEYS_PER_REPLY_MAX", 2)
    monkeypatch.setattr(handle, "ROWS_PER_PAGE", 1)


async def faults_of(
    names: list[str], directory: Path, count: int | None, client: str, delay: float, outage_at: float | None
) -> list[str]:
    """Make the calls `names` at once in a cluster of `count` shards, and return how they broke the rules.

    After `outage_at` seconds, the nodes are cut off from each other.
    """
    async with LocalCluster(3, seed=1, shards=count, machines=[Notes, Forms]) as cluster:
        admin = cluster.client(timeout=30)
        callers = [Caller(name, cluster, admin, "default" in client, directory) for name in names]
        try:
            await asyncio.gather(*(each.prepare("used" in client) for each in callers))
            calls = asyncio.gather(*(each.call(delay) for each in callers))
            if outage_at is not None:
                await asyncio.sleep(outage_at)
                cluster.partition(["n1"], ["n2"])
            await calls
            cluster.heal()
            await asyncio.sleep(4)
            found = [fault for faults in await asyncio.gather(*(each.faults() for each in callers)) for fault in faults]
            if not delay:  # the table itself is right: each call works, and `state` shows each write
                found += [f"{each.name} raised {each.error!r}" for each in callers if each.error]
                found += [each.name for each in callers if (await each.state() != each.before) != (each.name in WRITES)]
            return found
        finally:
            for each in callers:
                await each.db.close()


def long(*values: Any) -> Any:
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.long
@pytest.mark.parametrize("count", [None, 3])
def test_calls_succeed_without_delays(tmp_path: Path, count: int | None) -> None:
    assert run(faults_of([*READS, *WRITES], tmp_path, count, "fresh", 0, None)) == []


# Whether a client is fresh and whether it uses its default timeout are independent of each other. So each delay and
# each kind of cluster runs with two opposite clients, instead of all four.
CLIENTS = [("fresh", "used, default timeout"), ("used", "fresh, default timeout")]
DELAYS = [(0.45, 1.1), (0.9, None), (0.45, 0.2), (0.45, 1.6), (0.9, 0.5), (0.3, 0.7), (1.5, None)]
CALL_CASES = [
    (count, client, *delay)
    for row, delay in enumerate(DELAYS)
    for column, count in enumerate([None, 3])
    for client in CLIENTS[(row + column) % 2]
]


@pytest.mark.long
@pytest.mark.parametrize(
    ("count", "client", "delay", "outage_at"), [*CALL_CASES[:2], *(long(*case) for case in CALL_CASES[2:])]
)
def test_calls_respect_their_timeout_and_report_their_outcome_correctly(
    tmp_path: Path, count: int | None, client: str, delay: float, outage_at: float | None
) -> None:
    assert run(faults_of([*READS, *WRITES], tmp_path, count, client, delay, outage_at)) == []


@pytest.mark.long
@pytest.mark.parametrize(
    ("count", "client", "delay", "outage_at"),
    [
        (None, "used", 0.9, 0.2),
        long(None, "fresh", 0.9, None),
        long(3, "used", 0.9, 0.2),
        long(None, "used", 0.45, 0.6),
        long(3, "fresh", 0.45, 1.1),
    ],
)
@pytest.mark.parametrize("name", CHANGES)
def test_admin_calls_respect_their_timeout_and_report_their_outcome_correctly(
    tmp_path: Path, name: str, count: int | None, client: str, delay: float, outage_at: float | None
) -> None:
    assert run(faults_of([name], tmp_path, count, client, delay, outage_at)) == []


@pytest.mark.long
def test_transfer_leader_raises_no_retryable_error_after_the_transfer() -> None:
    async def main() -> None:
        async with LocalCluster(3, seed=1) as cluster:
            dialer = SlowDialer(cluster._local_ports)
            async with Client(dialer, NODES, timeout=TIMEOUT, random=Random(0)) as db:
                await db.members()
                dialer.delay = 0.9
                asyncio.get_running_loop().call_later(0.5, cluster.partition, ["n1"], ["n2"])
                with pytest.raises(aegis.DeadlineExceeded, match="the leader has stepped down"):
                    await db.transfer_leader()

    run(main())


def test_every_method_with_a_timeout_is_covered_by_these_tests() -> None:
    methods = {
        f"{cls.__name__}.{name}"
        for cls in (Client, Collection, WriteBatch, handle.ObjectHandle)
        for name, method in inspect.getmembers(cls, inspect.isfunction)
        if not name.startswith("_") and {"timeout", "options"} & inspect.signature(method).parameters.keys()
    }
    elsewhere = PER_PAGE | PER_STEP | FROM_BACKUP | COORDINATION | OWN_MACHINES
    assert methods == {name.split()[0] for name in READS | WRITES | CHANGES} | elsewhere
