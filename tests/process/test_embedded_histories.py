"""Tests of programs that embed a node: the calls of their threads are linearizable through stalls, pauses and kills."""

import asyncio
import itertools
import json
import signal
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from aegis_replication._tools.harness.polling import wait_until
from aegis_replication._tools.harness.processes import free_ports
from aegis_replication._tools.verify.history import History, Record, check_linearizability
from aegis_replication._tools.verify.workers import Worker
from tests.support import embedded_member
from tests.support.embedded_member import KEYS, THREADS, Event, Stall

pytestmark = pytest.mark.long

HUNG_SECONDS = 60.0
CALLS_PER_STEP = 30

Member = Worker[Event | Stall]


@pytest.fixture(autouse=True)
def _importable_tests(monkeypatch: pytest.MonkeyPatch, pytestconfig: pytest.Config) -> None:
    monkeypatch.chdir(pytestconfig.rootpath)


@asynccontextmanager
async def running(directory: Path, size: int, mutant: str = "", **options: object) -> AsyncIterator[list[Member]]:
    """Run `size` programs whose nodes form a cluster with lease reads. The clients of each start get new numbers."""
    addresses = (f"127.0.0.1:{port}" for port in free_ports(2 * size))
    peers = {f"n{number}": next(addresses) for number in range(1, size + 1)}
    numbers = itertools.count(1, THREADS)

    def member(name: str) -> Member:
        own = {"node_id": name, "peers": peers, "listen": next(addresses), "timeout": HUNG_SECONDS} | options
        return Worker(
            embedded_member.__name__,
            lambda _: (str(directory / name), str(next(numbers)), json.dumps(own), mutant),
            Event | Stall,
            directory / f"{name}.log",
        )

    members = [member(name) for name in peers]
    try:
        for each in members:
            await each.start()
        yield members
    finally:
        await asyncio.gather(*[each.kill() for each in members])
    assert not [each.failure for each in members if each.failure]


def calls_of(*members: Member) -> list[Event]:
    return [each for member in members for each in member.events if isinstance(each, Event)]


async def first_with(members: list[Member], is_counted: Callable[[Event], bool]) -> Member:
    """Wait until a member has completed CALLS_PER_STEP new calls of a kind, and return it."""
    since = time.monotonic_ns()

    async def find() -> Member | None:
        for member in members:
            assert not member.failure
            new = [each for each in calls_of(member) if each.record.called_ns > since and each.record.outcome == "ok"]
            if sum(map(is_counted, new)) >= CALLS_PER_STEP:
                return member
        return None

    found = await wait_until(find, seconds=HUNG_SECONDS)
    assert found, f"no progress in {HUNG_SECONDS} s"
    return found


def is_local_read(event: Event) -> bool:
    return event.record.op == "get" and event.is_local


def is_write(event: Event) -> bool:
    return event.record.op != "get"


def records_of(members: list[Member]) -> Iterator[Record]:
    """Yield each call once: as it ended, or with an unknown outcome if a kill came first."""
    pending: dict[str, Record] = {}
    for record in (event.record for event in calls_of(*members)):
        if record.outcome != "unknown":
            pending.pop(record.client, None)
            yield record
        else:
            yield from filter(None, [pending.get(record.client)])
            pending[record.client] = record
    yield from pending.values()


async def stall_leader(members: list[Member]) -> Member:
    """Block the event loop of a member at a moment when it can read under a lease, and return that member."""

    async def attempt() -> Member | None:
        # The reads are in the past. The member may have lost its lease since, and then declines.
        member = await first_with(members, is_local_read)
        known = len(member.events)
        member.send(signal.SIGUSR1)

        async def answer() -> Stall | None:
            return next((each for each in member.events[known:] if isinstance(each, Stall)), None)

        stall = await wait_until(answer, seconds=HUNG_SECONDS)
        assert stall, member.failure or f"{member.name} hasn't answered the signal in {HUNG_SECONDS} s"
        return member if stall.has_begun else None

    leader = await wait_until(attempt, seconds=HUNG_SECONDS)
    assert leader, f"no member has stalled with a lease in {HUNG_SECONDS} s"
    return leader


async def pause_leader(members: list[Member]) -> Member:
    """Stop the process of the member that reads under a lease, and return that member."""
    leader = await first_with(members, is_local_read)
    leader.send(signal.SIGSTOP)
    return leader


async def resume_after_failover(leader: Member, members: list[Member], resume: signal.Signals) -> None:
    """Let a stalled or paused leader resume after its successor has committed writes."""
    others = [each for each in members if each is not leader]
    await first_with(others, is_local_read)
    await first_with(others, is_write)
    leader.send(resume)
    await first_with([leader], is_write)


def has_read_overwritten_value(reader: Member, members: list[Member]) -> bool:
    """Return whether local reads of `reader` have returned the same value before and after a whole put of its key.

    No order of the calls explains that, because the workload never gives a key the same value twice.
    """
    puts = [each.record for each in calls_of(*members) if each.record.op == "put" and each.record.outcome == "ok"]
    local = [each.record for each in calls_of(reader) if is_local_read(each) and each.record.outcome == "ok"]
    for key in KEYS:
        if reads := [each for each in local if each.key == key]:
            last = reads[-1]
            first = next(each for each in reads if each.result == last.result)
            between = (put for put in puts if first.returned_ns < put.called_ns and put.returned_ns < last.called_ns)
            if any(put.key == key for put in between):
                return True
    return False


@pytest.mark.parametrize("options", [{}, {"shards": 2}], ids=["unsharded", "sharded"])
async def test_three_embedded_nodes_stay_linearizable_through_failovers(tmp_path: Path, options: dict) -> None:
    async with running(tmp_path, 3, **options) as members:
        await resume_after_failover(await stall_leader(members), members, signal.SIGUSR2)
        await resume_after_failover(await pause_leader(members), members, signal.SIGCONT)
        for victims in ([await first_with(members, is_local_read)], members):
            await asyncio.gather(*[each.kill() for each in victims])
            await asyncio.gather(*[each.start() for each in victims])
            for each in victims:
                await first_with([each], is_write)
        await first_with(members, is_local_read)

    judgement = check_linearizability(History(records_of(members)))

    assert judgement.linearizable is True, judgement.why


async def test_single_embedded_node_stays_linearizable_through_kills(tmp_path: Path) -> None:
    async with running(tmp_path, 1) as members:
        for _ in range(3):
            await first_with(members, is_write)
            await members[0].kill()
            await members[0].start()
        await first_with(members, is_local_read)

    judgement = check_linearizability(History(records_of(members)))

    assert judgement.linearizable is True, judgement.why


async def test_history_exposes_local_reads_that_outlast_the_lease(tmp_path: Path) -> None:
    async with running(tmp_path, 3, mutant="endless_lease") as members:
        leader = await stall_leader(members)

        async def has_read_stale() -> bool:
            return has_read_overwritten_value(leader, members)

        assert await wait_until(has_read_stale, seconds=HUNG_SECONDS), "the mutant has caused no stale read"
        await resume_after_failover(leader, members, signal.SIGUSR2)

    judgement = check_linearizability(History(records_of(members)))

    assert judgement.linearizable is False
