"""The failures and the operator's changes of shards that occur while the application runs."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from random import Random

import aegis_replication as aegis
from aegis_replication.cluster import Cluster
from tests.application.cluster import SimulatedCluster
from tests.application.history import History, now

OUTAGE = (aegis.Retryable, aegis.DeadlineExceeded, aegis.OutcomeUnknown)


class Faults:
    """Injects failures of nodes and links. Each method returns when its failure has ended."""

    def __init__(self, cluster: SimulatedCluster, clients: Sequence[str], history: History, random: Random) -> None:
        self._gap_seconds, self._interrupt_chance = random.choice([(1.0, 0.3), (2.0, 0.4), (3.0, 0.2), (5.0, 0.1)])
        self._cluster, self._network, self._history, self._random = cluster, cluster.network, history, random
        self._nodes, self._clients = [*cluster.disks], clients
        self._down: set[str] = set()
        self._failures = asyncio.TaskGroup()

    async def run(self, until: float) -> None:
        """Start failures at random until the time `until`, so that some overlap. Return when all have ended."""
        async with self._failures:
            while (pause := self._random.expovariate(1 / self._gap_seconds)) < until - now():
                await asyncio.sleep(pause)
                self._failures.create_task(self._inject_after(0.0))
            await asyncio.sleep(until - now())

    def interrupt(self) -> None:
        """Perhaps start a failure within the few round trips that a change of the shards takes."""
        if self._random.random() < self._interrupt_chance:
            self._failures.create_task(self._inject_after(self._random.uniform(0.0, 0.06)))

    async def _inject_after(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
        weights = {
            self.kill: 6,
            self.restart: 1,
            self.power_failure: 0.5,
            self.partition: 2,
            self.silent_node: 2,
            self.silent_client: 2,
            self.late_reply: 4,
            self.slow_links: 3,
            self.reset_connections: 2,
        }
        [failure] = self._random.choices([*weights], [*weights.values()])
        self._history.counts[f"fault: {failure.__name__.replace('_', ' ')}"] += 1
        await failure()

    async def kill(self) -> None:
        await self._take_down(self._random.choice(self._nodes), self._random.choice(["nothing", "unsynced", "some"]))

    async def restart(self) -> None:
        await self._take_down(self._random.choice(self._nodes), None)

    async def power_failure(self) -> None:
        await asyncio.gather(*[self._take_down(node, "some") for node in self._nodes])

    async def partition(self) -> None:
        """Close the connections between some nodes and the others. This also ends earlier partitions."""
        side = self._random.sample(self._nodes, self._random.randint(1, 2))
        self._history.note("partition of", side)
        self._network.heal()
        for node in side:
            for other in self._nodes:
                if other not in side:
                    self._network.cut(node, other)
        await asyncio.sleep(self._duration())
        self._network.heal()
        self._history.note("partition healed")

    async def silent_node(self) -> None:
        """Hold up a node's packets, from and to either its peers or everybody."""
        await self._silence(
            self._random.choice(self._nodes), self._random.choice([[], self._clients]), self._duration()
        )

    async def silent_client(self) -> None:
        """Hold up a client's packets, often for longer than its leases and claims last."""
        await self._silence(self._random.choice(self._clients), [], 1.5 * self._duration())

    async def late_reply(self) -> None:
        """Silence a client just after it has sent a write, so that it may not learn the outcome in time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(1.0):
                await self._network.command_sent.wait()
            await self._silence(self._network.last_writer, [], self._random.uniform(1.0, 2.0))

    async def slow_links(self) -> None:
        name, latency = self._random.choice([*self._nodes, *self._clients]), self._random.uniform(0.02, 0.25)
        self._history.note(name, f"has a latency of {latency:.3f} s")
        self._network.slow[name] = latency
        await asyncio.sleep(2 * self._duration())
        self._network.slow.pop(name, None)
        self._history.note(name, "is fast again")

    async def reset_connections(self) -> None:
        self._history.note("connections of clients are reset")
        for connection in [*self._network.connections]:
            if connection in self._network.connections and self._random.random() < 0.5:
                connection.reset("connection reset")

    async def _take_down(self, node: str, losing: str | None) -> None:
        """Stop a node for a while; gracefully if `losing` is None."""
        if node in self._down:
            return
        self._down.add(node)
        self._history.note(node, "stops" if losing is None else f"is killed, and loses {losing}")
        await (self._cluster.stop(node) if losing is None else self._cluster.crash(node, losing))
        await asyncio.sleep(self._duration())
        self._history.note(node, "starts")
        await self._cluster.start(node)
        self._down.remove(node)

    async def _silence(self, name: str, clients: Sequence[str], seconds: float) -> None:
        """Hold up the packets between `name` and the nodes and `clients`, in one direction or both."""
        directions = self._random.choice([[1], [-1], [1, -1], [1, -1]])
        self._history.note(name, f"is silent for {seconds:.3f} s in the directions {directions}", *clients)
        silent_until = self._network.silent_until
        for link in [(name, other)[::step] for other in [*self._nodes, *clients] for step in directions]:
            silent_until[link] = max(silent_until.get(link, 0.0), now() + seconds)
        await asyncio.sleep(seconds)

    def _duration(self) -> float:
        return self._random.uniform(0.05, self._random.choice([0.5, 2.0, 4.0]))


class Operator:
    """Enables shards, and then splits, merges and moves them, through `Cluster`."""

    def __init__(
        self, db: aegis.Client, split_keys: Sequence[bytes], faults: Faults, history: History, random: Random
    ) -> None:
        self._faults = faults
        self._cluster, self._split_keys, self._history, self._random = Cluster(db), split_keys, history, random

    async def run(self, until: float, sharding: aegis.Sharding) -> None:
        """Change the shards until the time `until`. A change whose call has timed out continues beside the next."""
        await asyncio.sleep(self._random.uniform(0.0, 2.0))
        self._history.note("enabling shards")
        self._faults.interrupt()
        while True:
            with suppress(*OUTAGE):
                await self._cluster.enable_shards(sharding, wait=False)
                await self._cluster.shards()
                break
        while (pause := self._random.uniform(0.0, 0.3)) < until - now():
            await asyncio.sleep(pause)
            self._faults.interrupt()
            try:
                await self._change()
            except (*OUTAGE, aegis.ChangeRefused, aegis.InvalidCommand) as error:  # the overview may be outdated
                self._history.note("the change has ended with", repr(error))

    async def _change(self) -> None:
        random, overview = self._random, await self._cluster.shards()
        self._history.note("shards:", *[f"{row.id} at {row.start!r} on {row.voters}" for row in overview.shards])
        shard, count = random.choice(overview.shards), len(overview.shards)
        others = [row.node for row in overview.nodes if row.node not in shard.voters]
        if others and random.random() < 0.2:
            source, target = random.choice(shard.voters), random.choice(others)
            self._history.note("moving", shard.id, "from", source, "to", target)
            await self._cluster.move(shard.id, source, target, timeout=2)
        elif count > random.randint(1, 3):
            self._history.note("merging", shard.id)
            await self._cluster.merge(shard.id, timeout=2)
        else:
            key = random.choice(self._split_keys)
            self._history.note("splitting at", key)
            shards = await self._cluster.client.shard_map()
            await self._cluster.split(shards.shard_for_key(key).id, at=key, timeout=2)
