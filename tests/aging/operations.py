"""The operations that are repeated. Each gets a name that no earlier repetition has used, and leaves no data."""

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication import Sharding
from aegis_replication.crdt import ORSet
from tests.aging.deployments import KEYS, Account, Deployment, Embedded, Servers

RANGES = Sharding("range", 1, auto_rebalance=False, adaptive=False)
TWO_SHARDS = Sharding("hash", 2, adaptive=False)
TWO_LOCAL_SHARDS = Sharding("hash", 2, replication_factor=1, adaptive=False)
PADDING = bytes(20_000)  # makes a log, a history or a row stand out in the garbage of a replica

# The bytes that a closed client, an emptied replica and a stopped node may leave to the garbage collector.
CLIENT, REPLICA, NODE = 80_000, 130_000, 1_000_000


@dataclass(frozen=True)
class Operation:
    """A function to repeat, and the deployment that it needs."""

    repeat: Callable[[Any, str], Awaitable[None]]
    deployment: type[Deployment] = Servers
    nodes: int = 3
    shards: Sharding | None = None
    garbage_bytes: int = 20_000  # that a repetition may leave in reference cycles


@dataclass
class User:
    email: str


async def split_and_merge(servers: Servers, name: str) -> None:
    (shard,) = (await servers.operator.shards()).shards
    await servers.operator.split(shard.id, at=KEYS[10])
    await servers.db.put(KEYS[0], name.encode() + PADDING)
    await servers.db.put(KEYS[-1], name.encode() + PADDING)
    halves = [each.id for each in (await servers.operator.shards()).shards]
    donor, receiver = halves if int(name[-1]) % 2 else reversed(halves)
    await servers.operator.merge(donor, into=receiver)


async def move(servers: Servers, name: str) -> None:
    """Move a replica from n1 to the node that has none, or from n2 to n1."""
    (shard,) = (await servers.operator.shards()).shards
    (spare,) = {*servers.cluster.nodes} - {*shard.voters}
    await servers.operator.move(shard.id, "n2" if spare == "n1" else "n1", spare)
    await servers.db.put(KEYS[0], name.encode() + PADDING)


async def add_and_remove_node(servers: Servers, name: str) -> None:
    if not await servers.db.users():  # only a cluster with users keeps a record of removed nodes
        await servers.db.add_user("root", "admin")
    node = await servers.cluster.add_node()
    await servers.db.put(KEYS[0], name)
    if servers.shards:  # a decommission that overtakes the move of a replica to the new node does half the work
        await servers.operator.wait_at_rest()
    await (servers.operator.decommission if servers.shards else servers.operator.remove)(node)
    await servers.discard(node)


async def restart(servers: Servers, name: str) -> None:
    """Stop or kill n2 or n3, and start it again. n1 keeps running, with whatever it remembers of them."""
    number = int(name[-2:])
    node = f"n{2 + number % 2}"
    await (servers.cluster.kill if number // 2 % 2 else servers.cluster.stop)(node)
    await servers.db.put(KEYS[0], name)
    await servers.cluster.start(node)
    await asyncio.sleep(0.5)


async def transfer_leader(servers: Servers, name: str) -> None:
    await servers.db.transfer_leader()
    await servers.db.put(KEYS[0], name)


async def back_up_and_restore(embedded: Embedded, name: str) -> None:
    """Replace the database by one that is restored from its backup."""
    backup, path = embedded.directory / "backup", embedded.directory / "n1"
    await embedded.db.backup(backup)
    await embedded.close()
    shutil.rmtree(path)
    await aegis.restore(backup, path, cluster=name)
    backup.unlink()
    await embedded.start()
    await embedded.db.put(KEYS[0], name)


async def back_up(servers: Servers, name: str) -> None:
    await servers.db.put(KEYS[0], name)
    await servers.db.backup(servers.directory / name)
    (servers.directory / name).unlink()


async def open_write_close(embedded: Embedded, name: str) -> None:
    await embedded.close()
    await embedded.start()
    await embedded.db.put(KEYS[0], name)


async def lease(servers: Servers, name: str) -> None:
    async with servers.db.lease() as held:
        await servers.db.put(name, "here", lease=held)


async def contend(lock: Callable[[], Any], count: int) -> None:
    """Let `count` tasks hold `lock()` for a moment each."""

    async def hold() -> None:
        async with lock():
            await asyncio.sleep(0.01)

    await asyncio.gather(*(hold() for _ in range(count)))


async def lock(servers: Servers, name: str) -> None:
    await contend(lambda: servers.db.lock(name), 3)


async def semaphore(servers: Servers, name: str) -> None:
    await contend(lambda: servers.db.semaphore(name, 2), 3)


async def index(servers: Servers, name: str) -> None:
    plain = servers.db.collection(f"{name}/", User)
    await plain.put("ada", User("ada@example.com"))
    indexed = servers.db.collection(f"{name}/", User, indexes=[aegis.Index("email", unique=True)])
    await indexed.build_indexes()
    assert await indexed.find_one(email="ada@example.com")
    assert await plain.drop_undeclared_indexes()
    await plain.delete("ada")


async def user(servers: Servers, name: str) -> None:
    if not await servers.db.users():
        await servers.db.add_user("root", "admin")
    token = await servers.db.add_user(name, "write", prefix="key/")
    async with servers.cluster.client(token=token) as db:
        await db.put(KEYS[0], name)
    await servers.db.remove_user(name)


async def queue(servers: Servers, name: str) -> None:
    jobs = servers.db.queue(name, int)
    await jobs.put(1, id="first")
    await (await jobs.get()).ack()


async def instance(servers: Servers, name: str) -> None:
    await servers.db.instance(Account, name).deposit(1)
    assert await servers.db.delete_instance(Account, name)


async def failing_calls(servers: Servers, name: str) -> None:
    account = servers.db.instance(Account, name)
    for call in (account.reject, account.find):
        with suppress(aegis.CommandFailed):
            await call(PADDING)
            pytest.fail("the call has succeeded")


async def crdt_object(servers: Servers, name: str) -> None:
    members = servers.db.crdt(name, ORSet)
    await members.add("ada")
    await members.delete_object()
    await asyncio.sleep(0.2)


OPERATIONS = {
    "split and merge": Operation(split_and_merge, shards=RANGES, garbage_bytes=4 * REPLICA),
    "move": Operation(move, nodes=4, shards=RANGES, garbage_bytes=REPLICA),
    "node": Operation(add_and_remove_node, garbage_bytes=NODE),
    "node with shards": Operation(add_and_remove_node, shards=TWO_SHARDS, garbage_bytes=NODE),
    "restart": Operation(restart, shards=TWO_SHARDS, garbage_bytes=NODE),
    "leader transfer": Operation(transfer_leader),
    "backup": Operation(back_up, shards=TWO_SHARDS),
    "restore": Operation(back_up_and_restore, Embedded, garbage_bytes=NODE),
    "restore with shards": Operation(back_up_and_restore, Embedded, shards=TWO_LOCAL_SHARDS, garbage_bytes=NODE),
    "open and close": Operation(open_write_close, Embedded, garbage_bytes=NODE),
    "open and close with shards": Operation(open_write_close, Embedded, shards=TWO_LOCAL_SHARDS, garbage_bytes=NODE),
    "lease": Operation(lease, shards=TWO_SHARDS),
    "lock": Operation(lock, shards=TWO_SHARDS),
    "semaphore": Operation(semaphore, shards=TWO_SHARDS),
    "index": Operation(index, shards=TWO_SHARDS),
    "user": Operation(user, shards=TWO_SHARDS, garbage_bytes=CLIENT),
    "queue": Operation(queue, shards=TWO_SHARDS),
    "instance": Operation(instance, shards=TWO_SHARDS),
    "failing calls": Operation(failing_calls, shards=TWO_SHARDS),
    "object": Operation(crdt_object),
}
