"""One run: the seed chooses versions of a class, deploys and faults, and each outcome is compared with the state."""

import asyncio
import json
import traceback
from collections import Counter
from contextlib import AsyncExitStack, suppress
from random import Random
from typing import Any, NamedTuple

from msgspec.structs import replace

import aegis_replication as aegis
from aegis_replication._core.classes.services import ClassServices
from aegis_replication._server.node import Node
from aegis_replication.cluster import Cluster
from tests.application.cluster import SimulatedCluster
from tests.application.determinism import deterministic_runner
from tests.application.faults import OUTAGE, Faults, Operator
from tests.application.history import History, now
from tests.application.scenario import _recording_logs
from tests.class_versions.checks import Call, check_instance
from tests.class_versions.versions import REJECTED_AMOUNT, Version
from tests.support.class_deploys import effects_in_parts_of

WORK_SECONDS = 7.0
RECOVERY_SECONDS = 120.0  # for all that follows the work; only a run that hangs needs them
VERSIONS, CALLERS_PER_CLIENT = 5, 2
CLIENTS = ["a", "b"]
KEYS = [b"ada", b"bob", b"eve", b"max", b"zoe"]
MODES = ["range", "hash", "state_machine", "machines"]
STORES = [["memory"], ["disk"], ["memory", "disk"]]
PADDINGS = {0: 95, 100: 4, 500: 3}  # times 32 bytes, with weights; the last makes an effect of several parts
PART_BYTES = 6_000
REFUSALS = ["has no class", "can't take these arguments", "can't read"]


class Outcome(NamedTuple):
    seed: int
    problems: list[str]
    counts: Counter[str]
    events: list[str]

    def report(self) -> str:
        """Return the problems, and the command that repeats the run."""
        return "\n".join(
            [*self.problems, f"Seed {self.seed} has failed. Repeat it: make class-versions SEED={self.seed}"]
        )


def run_seed(seed: int) -> Outcome:
    """Run the deploys once. The seed modulo 4 selects one of MODES, and modulo 3 the stores."""
    history, problems = History(), []
    with deterministic_runner(seed) as runner, _recording_logs(history, problems), effects_in_parts_of(PART_BYTES):
        try:
            runner.run(Run(seed, history).run())
        except Exception as error:
            problems.append("".join(traceback.format_exception(error)))
    return Outcome(seed, problems, history.counts, history.events)


class DeployedCluster(SimulatedCluster):
    """A cluster whose nodes start with their class in `deployed`; None stands for a release without the class."""

    deployed: dict[str, Any]
    is_sole: bool

    async def start(self, node: str) -> Node:
        member, cls = self._member(node), self.deployed[node]
        given = {"state_machine": cls} if self.is_sole else {"machines": [cls] if cls else []}
        member.parts = replace(member.parts, **given)
        return await super().start(node)


class Deploys(Faults):
    """Faults, and the restarts by which a deploy reaches a node."""

    async def restart_briefly(self, node: str) -> None:
        """Stop or kill a node, and start it at once. A node that is down gets the new class at its next start."""
        if node not in self._down:
            self._down.add(node)
            await (self._cluster.stop(node) if self._random.random() < 0.6 else self._cluster.crash(node, "some"))
            await self._cluster.start(node)
            self._down.remove(node)


class Run:
    """Calls under deploys, faults and changes of shards."""

    def __init__(self, seed: int, history: History) -> None:
        self._seed, self._history, self._random = seed, history, (random := Random(f"plan {seed}"))
        self._mode = MODES[seed % len(MODES)]
        self._is_sole, self._is_sharded = self._mode == "state_machine", self._mode in ("range", "hash")
        self._versions = [Version.draw(number, random) for number in range(VERSIONS)]
        self._classes = [version.make_class() for version in self._versions]
        stores = ["memory"] if self._is_sole else STORES[seed % len(STORES)]
        size = random.choice([3, 3, 4]) if self._is_sharded else 3
        self._cluster = cluster = DeployedCluster(
            seed,
            {f"n{number + 1}": stores[number % len(stores)] for number in range(size)},
            heartbeat_interval=100,  # heartbeats are most of a run's cost
            election_timeout=(300, 600),
            snapshot_threshold=random.choice([20, 100, 10_000]),
            trailing_entries=random.choice([0, 20]),
        )
        cluster.deployed, cluster.is_sole = dict.fromkeys(cluster.disks, random.choice(self._classes)), self._is_sole
        self._faults = Deploys(cluster, CLIENTS, history, Random(f"faults {seed}"))
        self._calls: dict[bytes, list[Call]] = {key: [] for key in ([b""] if self._is_sole else KEYS)}
        history.events += [self._mode, *map(str, self._versions)]

    async def run(self) -> None:
        """Work under faults, and check the final state."""
        cluster, random = self._cluster, self._random
        async with asyncio.timeout(WORK_SECONDS + RECOVERY_SECONDS), cluster, AsyncExitStack() as stack:
            admin = await stack.enter_async_context(cluster.connect("operator", 10.0))
            until = now() + WORK_SECONDS
            async with asyncio.TaskGroup() as work:
                work.create_task(self._faults.run(until))
                work.create_task(self._deploy(until, Random(f"deploys {self._seed}")))
                if self._is_sharded:
                    operator = Operator(admin, KEYS, self._faults, self._history, Random(f"operator {self._seed}"))
                    work.create_task(operator.run(until, aegis.Sharding(self._mode, 1, auto=False)))
                for name in CLIENTS:
                    db = await stack.enter_async_context(cluster.connect(name, random.choice([1.0, 3.0, 10.0])))
                    for number in range(CALLERS_PER_CLIENT):
                        work.create_task(self._work(db, f"{name}{number}", until))
            await self._finish(admin)

    async def _deploy(self, until: float, random: Random) -> None:
        """Deploy random versions node by node. Some deploys are given up halfway, and some nodes lose the class."""
        deployed = self._cluster.deployed
        while True:
            number = random.randrange(VERSIONS)
            for node in random.sample([*deployed], random.choice([1, len(deployed), len(deployed)])):
                if (pause := random.uniform(0.1, 0.8)) > until - now():
                    return
                await asyncio.sleep(pause)
                has_class = self._is_sole or random.random() < 0.85
                deployed[node] = self._classes[number] if has_class else None
                self._note(node, "deploys" if has_class else "deploys without the class", number)
                await self._faults.restart_briefly(node)

    async def _work(self, db: aegis.Client, name: str, until: float) -> None:
        """Make calls through random versions of the class, sometimes several at once."""
        random, count = Random(f"{name} {self._seed}"), 0
        while now() < until:
            key, version = random.choice([*self._calls]), random.choice(self._versions)
            names = [f"{name}-{(count := count + 1)}" for _ in range(random.choice([1, 1, 1, 4]))]
            await asyncio.gather(*[self._record(db, key, version, each, random) for each in names])
            if random.random() < 0.2:
                await self._count(db, key, version)
            await asyncio.sleep(random.uniform(0.0, 0.25))

    async def _record(self, db: aegis.Client, key: bytes, version: Version, name: str, random: Random) -> None:
        """Call the command, and note its outcome."""
        amount = REJECTED_AMOUNT if random.random() < 0.1 else random.randrange(20, 100)
        tip = {"tip": random.randint(1, 9)} if version.has_tip and random.random() < 0.3 else {}
        # Versions without this member can't read the instance from then on.
        kind = "gold" if random.random() < (0.002 if self._is_sole else 0.01) else "plain"
        [padding] = random.choices([*PADDINGS], [*PADDINGS.values()])
        self._calls[key].append(call := Call(name, amount, tip.get("tip", 0), kind, padding, now()))
        try:
            ledger = self._ledger(db, key, version)
            call.receipt = await ledger.record(call=name, amount=amount, kind=kind, padding=padding, **tip)
            self._note(name, "calls that were acknowledged", key, call.receipt)
            self._history.counts["effects in several parts"] += padding == max(PADDINGS)
        except aegis.CommandFailed as error:
            if error.kind != "ValueError":
                raise
            call.failed_index = int(error.message) if error.message.isdigit() else None
            self._note(name, "calls that failed", key, error)
        except aegis.InvalidCommand as error:
            if not (found := [each for each in REFUSALS if each in str(error)]):
                raise
            self._note(name, f"calls that were refused: {found[0]}", key, error)
        except aegis.OutcomeUnknown as error:
            self._note(name, "calls with an unknown outcome", key, error)
            return
        except OUTAGE as error:
            self._note(name, "calls that met an outage", key, repr(error))
        call.ended = now()

    async def _count(self, db: aegis.Client, key: bytes, version: Version) -> None:
        """Check that a query sees each call that was acknowledged before it."""
        acknowledged = sum(call.receipt is not None for call in self._calls[key])
        with suppress(aegis.InvalidCommand, *OUTAGE):
            count = await self._ledger(db, key, version).count()
            assert count >= acknowledged, f"a query of {key!r} saw {count} of {acknowledged} acknowledged calls"
            self._note(key, "queries", count)

    async def _finish(self, db: aegis.Client) -> None:
        """Deploy the version that reads everything, compare the state with the calls, and the replicas."""
        cluster, nodes = self._cluster, [*self._cluster.disks]
        self._history.note("the faults and the work have ended")
        if self._is_sharded:
            overview = await Cluster(db).wait_at_rest()
            self._history.counts.update(splits=overview.splits, merges=overview.merges, moves=overview.moves)
        cluster.deployed = dict.fromkeys(nodes, self._classes[0])
        await asyncio.gather(*map(self._faults.restart_briefly, nodes))
        for key, calls in self._calls.items():
            check_instance(calls, json.loads(await self._ledger(db, key, self._versions[0]).dump()), self._versions)
        await asyncio.sleep(1)  # the followers catch up
        states: dict[tuple[int, int], bytes] = {}
        for name, node in cluster.nodes.items():
            for group, replica in node.groups.replicas.items():
                if isinstance(replica.machine_services, ClassServices):
                    instances = replica.machine_services.calls.instances
                    state = b"".join(instances.freeze_for_comparison(instances.freeze))
                    assert states.setdefault((group, replica.applied), state) == state, f"{group} differs on {name}"

    def _ledger(self, db: aegis.Client, key: bytes, version: Version) -> Any:
        cls = self._classes[version.number]
        return db.machine(cls) if self._is_sole else db.instance(cls, key)

    def _note(self, who: object, event: str, *details: object) -> None:
        """Count an event, and record it with its details."""
        self._history.counts[event] += 1
        self._history.note(who, event, *details)
