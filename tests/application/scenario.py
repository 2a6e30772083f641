"""One run: the seed chooses a cluster, the application works on it under faults, and its history is checked."""

import asyncio
import logging
import traceback
from collections import Counter
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from random import Random
from typing import NamedTuple
from unittest.mock import patch

import aegis_replication as aegis
from aegis_replication.cluster import Cluster
from tests.application.application import TTL_SECONDS, WATCHED, Bank, Meter
from tests.application.checks import violations
from tests.application.cluster import SimulatedCluster
from tests.application.determinism import deterministic_runner
from tests.application.faults import Faults, Operator
from tests.application.history import History, now

WORK_SECONDS = 14.0
RECOVERY_SECONDS = 90.0  # for all that follows the work; only a run that hangs needs them
CLIENTS = ["a", "b", "c"]
STORES = [["memory"], ["disk"], ["memory", "disk"]]


class Outcome(NamedTuple):
    seed: int
    problems: list[str]
    counts: Counter[str]
    events: list[str]
    checksum: int  # of all packets

    def report(self) -> str:
        """Return the problems, and the command that repeats the run."""
        return "\n".join([*self.problems, f"Seed {self.seed} has failed. Repeat it: make application SEED={self.seed}"])


def run_seed(seed: int) -> Outcome:
    """Run the application once. The seed modulo 3 selects the stores, and modulo 2 the sharding strategy."""
    history, problems, random = History(), [], Random(f"plan {seed}")
    with deterministic_runner(seed) as runner, _recording_logs(history, problems):
        stores = STORES[seed % len(STORES)]
        cluster = SimulatedCluster(
            seed,
            {f"n{number + 1}": stores[number % len(stores)] for number in range(random.choice([4, 4, 5]))},
            machines=[Meter],
            heartbeat_interval=100,  # heartbeats are most of a run's cost
            election_timeout=(300, 600),
            snapshot_threshold=random.choice([30, 200, 10_000]),
            trailing_entries=random.choice([0, 20]),
        )
        try:
            runner.run(_run(seed, cluster, history, random))
        except Exception as error:
            problems.append("".join(traceback.format_exception(error)))
        else:
            problems += violations(history)
    return Outcome(seed, problems, history.counts, history.events, cluster.network.checksum)


async def _run(seed: int, cluster: SimulatedCluster, history: History, random: Random) -> None:
    async with cluster, AsyncExitStack() as stack:
        banks, timeouts = [], {name: random.choice([1.0, 1.0, 3.0, 10.0]) for name in CLIENTS} | {"operator": 10.0}
        for name, timeout in timeouts.items():
            db = await stack.enter_async_context(cluster.connect(name, timeout))
            banks.append(Bank(name, db, [*cluster.disks], history, Random(f"{name} {seed}")))
        a, b, c, office = banks
        await office.open_accounts()
        await office.db.set_lease(random.random() < 0.25)
        strategy = ["range", "hash"][seed % 2]
        sharding = aegis.Sharding(strategy, 1, auto=random.random() < 0.3, auto_rebalance=random.random() < 0.5)
        history.note(sharding, timeouts)
        faults = Faults(cluster, CLIENTS, history, Random(f"faults {seed}"))
        operator = Operator(office.db, office.split_keys(), faults, history, Random(f"operator {seed}"))

        async with asyncio.timeout(WORK_SECONDS + RECOVERY_SECONDS), asyncio.TaskGroup() as background:
            until = now() + WORK_SECONDS
            followers = [a.mirror(), *[random.choice([a, b, c]).watch(prefix, until) for prefix in WATCHED]]
            following = [*map(background.create_task, followers)]
            await asyncio.sleep(0.5)  # the watches begin before the first leased key
            async with asyncio.TaskGroup() as work:
                work.create_task(faults.run(until))
                work.create_task(operator.run(until, sharding))
                for bank in a, b, c:
                    for role, pause_seconds in bank.roles().items():
                        work.create_task(bank.repeat(role, pause_seconds, until))
            history.note("the faults and the work have ended")
            await _finish(office, cluster, history)
            for task in following:
                task.cancel()


async def _finish(bank: Bank, cluster: SimulatedCluster, history: History) -> None:
    """Let the shards come to rest, the jobs finish and the followers catch up, and then record the final state."""
    expired_at = now() + TTL_SECONDS + 1
    overview = await Cluster(bank.db).wait_at_rest()
    history.counts.update(splits=overview.splits, merges=overview.merges, moves=overview.moves)
    await bank.finish_jobs()
    await asyncio.sleep(max(expired_at - now(), 2.0))
    await bank.read_final_state()
    history.counts["commands sent"] = cluster.network.commands


@contextmanager
def _recording_logs(history: History, problems: list[str]) -> Iterator[None]:
    """Add the log lines of nodes, clients and asyncio to the events. Those of failures and bugs are also problems."""

    def handle(logger: logging.Logger, record: logging.LogRecord) -> None:
        line = logging.Formatter().format(record)
        history.events.append(f"{record.created % 1e6:.6f} {record.levelname} {line}")
        # A kill fails the node's disk first, and an outage can outlast the claim of a job whose block is running.
        is_expected = line.endswith(": killed") or "errors.ClaimLost: " in line.rpartition("\n")[2]
        if record.levelno >= logging.ERROR and not is_expected:
            problems.append(line)

    with patch.multiple(logging.Logger, handle=handle, isEnabledFor=lambda logger, level: level >= logging.INFO):
        yield
