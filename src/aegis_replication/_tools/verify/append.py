"""The workload "append": transactions and snapshots read lists that are stored as ranges of keys.

Each append inserts a key that no other transaction touches, so only the validation of ranges keeps the lists in order.
"""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from itertools import count, pairwise
from random import Random
from typing import Final, Literal, NamedTuple, TypeAlias

import msgspec

from aegis_replication._client.client import Client
from aegis_replication._client.sharding.snapshot import Snapshot
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication._tools.verify.bank import ANOMALIES_MAX
from aegis_replication.errors import Compacted, DeadlineExceeded, OutcomeUnknown, Retryable, SessionExpired

Lists: TypeAlias = Mapping[int, Sequence[int]]
"""The elements of each list. An element is the id of the transaction that appended it."""
LIST_LENGTH_MAX: Final = 30  # a list of this length is replaced by a new one


class ListRead(NamedTuple):
    """A read of the list `name`: its length and as many of its last elements as were seen."""

    name: int
    length: int
    tail: tuple[int, ...] = ()


class TransactionAttempt(msgspec.Struct):
    """A transaction or snapshot. `id` and `ended` are readings of one counter at its start and its end."""

    id: int
    ended: int = 0
    outcome: Literal["committed", "aborted", "unknown"] = "aborted"
    reads: list[ListRead] = []
    appends: list[int] = []  # the names of lists


def find_anomalies(history: Sequence[TransactionAttempt], final: Lists) -> list[str]:
    """Return what no serial order in real time explains. An unknown outcome counts as committed if it is visible.

    The final lists give the order of all appends, so the dependencies between transactions are known without a search.
    """
    stored = [(name, element) for name, elements in final.items() for element in elements]
    visible = {element for _, element in stored}
    committed = [
        each for each in history if each.outcome == "committed" or (each.outcome == "unknown" and each.id in visible)
    ]
    due = {(name, each.id) for each in committed for name in each.appends}
    found = [f"lost append: list {name} lacks {element}" for name, element in sorted(due - set(stored))]
    found += [f"aborted append: list {name} holds {element}" for name, element in sorted(set(stored) - due)]
    if len(set(stored)) < len(stored):
        found.append("duplicate append: a list holds an element twice")
    for each in committed:
        for name, length, tail in each.reads:
            elements = final.get(name, ())
            if length > len(elements) or tuple(elements[length - len(tail) : length]) != tail:
                found.append(f"wrong read: {each.id} saw {length} elements of list {name}, ending in {tail[-5:]}")
    return found or _find_cycle(committed, final)


def _find_cycle(committed: Sequence[TransactionAttempt], final: Lists) -> list[str]:
    """Return the description of a cycle of dependencies, if there is one."""
    graph = TopologicalSorter[int]()
    for earlier, later in _dependencies(committed, final):
        if earlier != later:
            graph.add(later, earlier)
    try:
        graph.prepare()
    except CycleError as error:
        return [f"cycle: each of {[node for node in error.args[1][1:] if node > 0][:20]} must precede the next"]
    return []


def _dependencies(committed: Sequence[TransactionAttempt], final: Lists) -> Iterator[tuple[int, int]]:
    """Yield pairs (earlier, later). Negative nodes are points in time, which keep the number of pairs linear."""
    for elements in final.values():
        yield from pairwise(elements)
    yield from pairwise(-time for time in sorted({time for each in committed for time in (each.id, each.ended)}))
    for each in committed:
        yield -each.id, each.id
        if each.outcome == "committed":  # an unknown one may commit after its call has ended
            yield each.id, -each.ended
        for name, length, _ in each.reads:
            elements = final.get(name, ())
            if length:
                yield elements[length - 1], each.id
            if length < len(elements):
                yield each.id, elements[length]


class AppendLists:
    """The lists and the history of one run."""

    def __init__(self, lists: int) -> None:
        self.names = list(range(lists))  # of the lists in use
        self.history: list[TransactionAttempt] = []
        self.final_reads: list[TransactionAttempt] = []  # by `check`, one for each list
        self.clock = count(1)
        self.snapshots = 0
        self.anomalies: list[str] | None = None  # None until the history is checked

    def replace_list(self, name: int) -> None:
        """Replace a list that is in use by an empty one."""
        if name in self.names:
            self.names[self.names.index(name)] += len(self.names)

    async def check(self, database: Client) -> None:
        """Read the final lists, and check the history against them."""
        final: dict[int, list[int]] = {name: [] for each in self.history for name in each.appends}
        async for item in database.scan(prefix="list/"):
            final.setdefault(int(item.key.split(b"/")[1]), []).append(int(item.value))
        for name, elements in final.items():
            read = ListRead(name, len(elements), tuple(elements))
            self.final_reads.append(TransactionAttempt(next(self.clock), next(self.clock), "committed", [read]))
        self.anomalies = (await asyncio.to_thread(find_anomalies, self.history, final))[:ANOMALIES_MAX]


class AppendClient:
    """A client that runs one transaction or snapshot at a time."""

    def __init__(self, lists: AppendLists, database: Client, random: Random) -> None:
        self._lists, self._database, self._random = lists, database, random

    async def run_one(self) -> None:
        """Run one snapshot, or one transaction with its retries, and record each attempt."""
        lists, random = self._lists, self._random
        names = random.sample(lists.names, random.randint(1, min(3, len(lists.names))))
        attempts: list[TransactionAttempt] = []

        async def work(tx: Transaction) -> None:
            """Read the lists, and append to some."""
            attempts.append(attempt := TransactionAttempt(next(lists.clock)))
            for name in names:
                attempt.reads.append(seen := await self._read(tx, name))
                if seen.length >= LIST_LENGTH_MAX:
                    lists.replace_list(name)
                elif random.random() < 0.6:
                    attempt.appends.append(name)
                    await tx.put(f"list/{name}/{seen.length:04}/{attempt.id}", str(attempt.id))

        try:
            if random.random() < 0.15:
                attempts.append(TransactionAttempt(next(lists.clock)))
                async with self._database.snapshot(prefix="list/") as view:
                    attempts[-1].reads = [await self._read(view, name) for name in names]
                lists.snapshots += 1
            else:
                await self._database.transact(work)
            attempts[-1].outcome = "committed"
        except OutcomeUnknown, SessionExpired:
            attempts[-1].outcome = "unknown"
        except Retryable, DeadlineExceeded, Compacted:
            pass  # nothing was written
        attempts[-1].ended = next(lists.clock)
        lists.history += attempts

    async def _read(self, reader: Transaction | Snapshot, name: int) -> ListRead:
        """Read a list by a count, by its last key, or by a scan in either direction."""
        prefix, how = f"list/{name}/", self._random.choice(("count", "last", "forward", "reverse"))
        if how == "count":
            return ListRead(name, await reader.count(prefix=prefix))
        if how == "last":
            for item in (await reader.list(prefix=prefix, limit=1, reverse=True)).items:
                return ListRead(name, int(item.key.split(b"/")[2]) + 1, (int(item.value),))
            return ListRead(name, 0)
        elements = [
            int(item.value) async for item in reader.scan(prefix=prefix, page_size=12, reverse=how == "reverse")
        ]
        return ListRead(name, len(elements), tuple(reversed(elements) if how == "reverse" else elements))
