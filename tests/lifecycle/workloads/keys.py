"""Single keys: new clients write and read a few through every node that believes that it leads."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

from msgspec.structs import replace

import aegis_replication as aegis
from aegis_replication.simulation.checkers import linearizability
from aegis_replication.simulation.checkers.linearizability import NEVER_RETURNED, Operation
from tests.lifecycle.clients.workload import Workload
from tests.lifecycle.engines import value_at
from tests.lifecycle.loss import Loss
from tests.lifecycle.nodes import TOKEN, Node
from tests.lifecycle.plan import KEYS
from tests.lifecycle.processes import Process, spawn
from tests.lifecycle.record import Invariant

LINEARIZABLE = Invariant("calls are linearizable")

CLIENTS = 2


@dataclass
class History:
    """The calls to one cluster."""

    loss: Loss | None  # with which the cluster began, unless it is the first
    calls: list[Operation] = field(default_factory=list)
    read_keys: set[str] = field(default_factory=set)


class Keys(Workload):
    name = "keys"
    runs_on = ("keys", "engine")
    share = 4

    def start(self) -> None:
        self._histories = [History(None, read_keys={*KEYS})]
        self._start_clients()

    def on_new_cluster(self, loss: Loss) -> None:
        """Restart the clients. One that is still connecting would put the new cluster's answer into the old history."""
        self._process.kill()
        self._histories.append(History(loss))
        self._start_clients()

    def _start_clients(self) -> None:
        self._process = Process(self.name, [], lambda kind, process: None)
        for _ in range(CLIENTS):
            spawn(self._work(), self._process)

    async def _work(self) -> None:
        """Call the leaders in turn. A long-lived client would search for the right one, and miss a wrong one."""
        while True:
            await asyncio.sleep(self.random.uniform(0, 1.5))
            for node in self.op.nodes.leading:
                with suppress(aegis.AegisError):
                    await self._call(node)

    async def _call(self, node: Node) -> None:
        random, read_keys = self.random, self._histories[-1].read_keys
        async with aegis.connect(node.listen, timeout=0.2, token=TOKEN) as db:
            for _ in range(random.randint(2, 8)):
                key = random.choice(KEYS)
                is_write = key in read_keys and random.random() < 0.5  # an inherited value is read first
                await (self._put if is_write else self._get)(db, key, node)
                await asyncio.sleep(random.uniform(0, 0.1))

    async def visit(self, db: aegis.Client, node: Node) -> None:
        for key in KEYS:
            await self._get(db, key, node)
            await self._put(db, key, node)

    async def _put(self, db: aegis.Client, key: str, through: Node) -> None:
        calls, called = self._histories[-1].calls, self.record.position()
        value, place = value_at(called), len(calls)
        calls.append(Operation(through.name, key, ("put", value), called))  # its outcome is unknown so far
        await self.op.put(db, key, called)
        calls[place] = replace(calls[place], returned=self.record.position(), result=True)
        self.count("writes")

    async def _get(self, db: aegis.Client, key: str, through: Node) -> None:
        history, called = self._histories[-1], self.record.position()
        value = await self.op.get(db, key)
        history.calls.append(Operation(through.name, key, ("get",), called, self.record.position(), value))
        history.read_keys.add(key)
        self.count("reads")

    async def stop(self) -> None:
        self._process.kill()

    async def check_end(self) -> None:
        """Check that the calls to each cluster are linearizable. With the last visit's reads, that finds lost writes.

        A value that a cluster has inherited counts as its first write, and as a read of the cluster before it.
        """
        inheritance: list[Operation] = []
        for history in reversed(self._histories):
            calls, loss = [*history.calls, *inheritance], history.loss
            written = {each.action[1] for each in calls if each.action[0] == "put"}
            reads = [each for each in calls if each.action[0] == "get"]
            inherited = {each.key: each.result for each in reads if loss and each.result not in written}
            calls += [Operation("the start", key, ("put", value), -1, 0, True) for key, value in inherited.items()]
            # Values are unique, so an unanswered write that nobody has read explains nothing, and slows the search.
            seen = {each.result for each in reads}
            calls = [each for each in calls if each.returned != NEVER_RETURNED or each.action[1] in seen]
            if anomaly := linearizability.check(calls):
                self.record.violate(LINEARIZABLE, str(anomaly))
            inheritance = [
                Operation("the next cluster", key, ("get",), loss.kept_before(key), loss.until, value)
                for key, value in inherited.items()
                if value or loss.state_of(key) != "missing"
            ]
