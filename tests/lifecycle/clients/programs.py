"""Long-lived programs, and the invariants of every client. A client gets addresses only when its program starts."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from math import inf
from random import Random

import aegis_replication as aegis
from aegis_replication._client.rpc.leadership import ADDRESS_REFRESH_SECONDS
from aegis_replication.errors import DeadlineExceeded, OutcomeUnknown, Refused, Retryable, Unavailable
from tests.lifecycle.nodes import TOKEN
from tests.lifecycle.operator import Operator
from tests.lifecycle.processes import Process, after, now, spawn
from tests.lifecycle.record import Invariant

KEEPS_WORKING = Invariant("a client keeps working")
DISCOVERS = Invariant("a client discovers the other nodes")
REFUSES = Invariant("a client refuses another cluster")

OUTAGE = (Retryable, DeadlineExceeded, OutcomeUnknown)
# Of calm, after which a call has to reveal all members. With shards, a client may skip one of its refreshes.
DISCOVERY_SECONDS = 2 * ADDRESS_REFRESH_SECONDS + 1
REFUSAL_SECONDS = 30  # of calm, in which the client of an earlier cluster has to raise Refused
TICK_SECONDS = 0.25

Work = Callable[["Instance"], Awaitable[None]]


class Instance:
    """One process of a program, with its client."""

    def __init__(self, op: Operator, name: str, addresses: list[str]) -> None:
        self._op, self.name, self.cluster = op, name, op.cluster
        self.process = Process(name, [], lambda kind, process: self.on_packet())
        self.on_packet: Callable[[], None] = lambda: None
        self.db = aegis.connect(addresses, token=TOKEN)
        self.succeeded_at, self.last_error = -inf, ""
        self.running_since = now()  # its start, or the end of its last pause or stall

    @property
    def is_current(self) -> bool:
        """Whether no restore, recovery or cut has replaced the cluster for which this process was started."""
        return self.cluster == self._op.cluster

    @property
    def addresses(self) -> set[str]:
        """The addresses that the client knows."""
        return {*self.db._exchange.endpoints}

    @contextmanager
    def tolerating(self, *errors: type[Exception]) -> Iterator[None]:
        """Log and suppress the errors of an outage, and `errors`."""
        try:
            yield
        except (*OUTAGE, Refused, *errors) as error:
            # Only its directory has the name of a restored cluster, so a node without its volume has another one.
            is_emptied = "not to 'restored-" in str(error) and any(
                node.may_refuse_to_start for node in self._op.members
            )
            if isinstance(error, Refused) and not (isinstance(error, errors) or is_emptied):
                raise
            self.last_error = f"{type(error).__name__}: {error}"
            self._op.record.log(f"{self.name}: {self.last_error}")

    @contextmanager
    def attempt(self, *errors: type[Exception]) -> Iterator[None]:
        """Run a block that calls the cluster, as `tolerating` does, and note its success."""
        was_current = self.is_current
        with self.tolerating(*errors):
            yield
            self.note_success()
            if not was_current:
                self._op.record.violate(REFUSES, f"{self.name} uses the new one")

    def note_success(self) -> None:
        self.succeeded_at = now()

    def pause(self, seconds: float) -> None:
        self._op.record.log(f"{self.name} is paused for {seconds:.1f} s")
        self.running_since = max(self.running_since, now() + seconds)
        self.process.pause()
        after(seconds, self.process.resume)

    def lose_replies(self, seconds: float) -> None:
        """End the client's connections, and delay its retries by `seconds`, so that they may meet a changed cluster."""
        for stream in self.process.streams:
            stream.close()
        self.pause(seconds)

    @contextmanager
    def stalling(self, seconds: float) -> Iterator[None]:
        """Hold back what the client sends on its present connections, until the block ends or for `seconds`.

        Those bytes arrive even if the client has closed the connection by then, as they do through a proxy.
        """
        far_ends = [stream.other for stream in self.process.streams if not stream.is_closing()]
        for end in far_ends:
            end.stalled_until = now() + seconds
        try:
            yield
        finally:
            self.running_since = max(self.running_since, now())
            for end in far_ends:
                end.stalled_until = 0

    async def die(self) -> None:
        """Kill the calling process, which therefore releases nothing. This never returns."""
        self._op.record.log(f"{self.name} dies")
        self.process.kill()
        await asyncio.sleep(0)


class Program:
    """A service that is restarted only if it has ended, in a new cluster, or if all its addresses are gone."""

    def __init__(self, op: Operator, name: str, work: Work, random: Random, has_one_address: bool) -> None:
        self.instance: Instance | None = None
        self._op, self._name, self._work, self._random, self._has_one_address = op, name, work, random, has_one_address
        self._supervisor = spawn(self._supervise())

    def kill(self) -> None:
        """End the program for good."""
        self._supervisor.cancel()
        self.instance.process.kill()

    def on_new_cluster(self) -> None:
        """Restart a client that may never have met the earlier cluster, and so can't tell it from the new one."""
        if self.instance and self.instance.succeeded_at == -inf:
            self.instance.process.kill()

    async def wait_for_success(self, since: float) -> None:
        """Wait until a call has succeeded after the time `since`."""

        def check() -> None:
            if not (self.instance and self.instance.succeeded_at > since):
                raise Unavailable(f"{self._name} has had no success. {self.instance and self.instance.last_error}")

        await self._op.insist(KEEPS_WORKING, check)

    async def _supervise(self) -> None:
        op, random = self._op, self._random
        while True:
            await asyncio.sleep(TICK_SECONDS)
            if leaders := [node for node in op.nodes.leading if node in op.members]:
                nodes = leaders[:1] if self._has_one_address or random.random() < 0.25 else op.members
                given = [node.listen for node in random.sample(nodes, len(nodes))]
                op.record.log(f"{self._name} starts with {', '.join(given)}")
                self.instance = instance = Instance(op, self._name, given)
                spawn(self._run(instance), instance.process)
                await self._watch_addresses(instance)
                spawn(self._end(instance))

    async def _run(self, instance: Instance) -> None:
        try:
            await self._work(instance)
        except Refused as error:
            if instance.is_current:
                self._op.record.violate(KEEPS_WORKING, f"{self._name}: Refused: {error}")
            self._op.record.counts["programs: refused by a new cluster"] += 1
        instance.process.kill()

    async def _watch_addresses(self, instance: Instance) -> None:
        """Check that the client discovers all members, and return when the program needs a restart."""
        op, succeeded_at = self._op, -inf
        while instance.is_current and not instance.process.is_dead:
            if not any(node.listen in instance.addresses for node in op.members):
                op.record.counts["programs: restarted with new addresses"] += 1
                return
            unknown = [node.name for node in op.members if node.listen not in instance.addresses]
            if unknown and succeeded_at > max(op.calm_since, instance.running_since) + DISCOVERY_SECONDS:
                op.record.violate(DISCOVERS, f"{self._name} doesn't know {unknown}")
            succeeded_at = instance.succeeded_at  # judged a tick later, because a client asks in the background
            await asyncio.sleep(TICK_SECONDS)

    async def _end(self, instance: Instance) -> None:
        """Kill a process, unless it knows a node of a later cluster, in which case it has to end with Refused."""
        op = self._op
        while not instance.process.is_dead and any(node.listen in instance.addresses for node in op.members):
            if now() > max(op.calm_since, instance.running_since) + REFUSAL_SECONDS:
                op.record.violate(REFUSES, f"{self._name} waits without that error")
            await asyncio.sleep(TICK_SECONDS)
        instance.process.kill()
