"""Records what a first replica does with the given commands, and compares other replicas with it."""

import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from aegis_replication._tools.engine_check.digests import whole_digest
from aegis_replication._tools.engine_check.driver import Driver, HandlerRaised, Outcome, Recorded, blaming, require
from aegis_replication.config.per_replica import ReplicaInfo
from aegis_replication.shard.map import Strategy
from aegis_replication.storage_engine import DryRunFirst, StorageEngine


class FailedCommand(NamedTuple):
    """A command of a DryRunFirst engine whose handler raises at `position`, so that no log would hold it."""

    position: int
    command: Any
    outcome: Outcome


class History:
    """The expected outcomes and states. A position is a number of applied commands, from 0 to `end`."""

    def __init__(
        self,
        make: Callable[[ReplicaInfo], StorageEngine],
        root: Path,
        commands: Sequence[Any],
        queries: Sequence[Any],
        strategy: Strategy = "hash",
    ) -> None:
        self.strategy = strategy
        self._make, self._root, self._numbers = make, root, count(1)
        self.commands, self.queries, self.end = [*commands], queries, len(commands)
        self.failed: list[FailedCommand] = []
        self.outcomes: list[Outcome] = []
        self.recordings: list[Recorded] = []  # of a recorded engine, whose other replicas only replay
        self.answers: list[list[Outcome]] = []  # by position
        self.digests: list[tuple[bytes, ...]] = []
        self.changes: list[int] = []  # the positions whose next command changes an answer
        self.compares_digests = False

    @property
    def is_recorded(self) -> bool:
        """Whether the first replica has recorded its changes, so that the others replay them and run no handler."""
        return bool(self.recordings)

    def record(self) -> None:
        """Apply the commands one by one to the first replica. Move those that a dry run would refuse to `failed`."""
        while failed := self._record_until_failure():
            self.failed.append(failed)
            del self.commands[failed.position]
            self.end -= 1

    def _record_until_failure(self) -> FailedCommand | None:
        """Continue the record on a new replica, so that it doesn't depend on `dry_run` to undo a failed command."""
        with self.replica() as first:
            if not self.answers:
                self._record_state(first)
            with blaming("a handler isn't deterministic, a query changes the state, or engines share state"):
                self.replay(first, 0, start := len(self.outcomes), asks=False)
            for position, command in enumerate(self.commands[start:], start):
                try:
                    self.outcomes += first.begin(position, [command])
                except HandlerRaised as raised:
                    if not isinstance(first.engine, DryRunFirst):
                        raise
                    return FailedCommand(position, command, Outcome("raises", raised.__cause__))
                first.engine.commit()
                self._record_state(first)
                if self.difference(self.answers[-1], position):
                    self.changes.append(position)
        return None

    def _record_state(self, first: Driver) -> None:
        """Append the current answers and digest."""
        self.answers.append(first.ask(self.queries))
        self.digests.append(whole_digest(first.engine))
        with blaming("a query changes the state, or isn't deterministic"):
            self.expect(first, len(self.answers) - 1)

    def new_directory(self, copy_of: Path | None = None) -> Path:
        """Return a new directory, which is empty or a copy."""
        directory = self._root / f"n{next(self._numbers)}"
        if copy_of is None:
            directory.mkdir()
        else:
            shutil.copytree(copy_of, directory)
        return directory

    @contextmanager
    def replica(self, directory: Path | None = None) -> Iterator[Driver]:
        """Open a new engine of a new node on `directory`, or on an empty one."""
        home = self.new_directory()
        engine = self._make(info := ReplicaInfo(home, home.name, strategy=self.strategy))
        engine.replica = info
        with closing(Driver(engine, self.recordings)) as driver:
            driver.open(directory or self.new_directory())
            yield driver

    def replay(self, driver: Driver, start: int, stop: int, *, batch: int = 1, asks: bool = True) -> None:
        """Apply the commands between two positions, and raise Mistake at the first difference."""
        if asks:
            self.expect(driver, start)
        for position in range(start, stop, batch):
            outcomes = driver.begin(position, self.commands[position : min(position + batch, stop)])
            driver.engine.commit()
            self.expect_outcomes(outcomes, position)
            if asks:
                self.expect(driver, position + len(outcomes))

    def expect_outcomes(self, outcomes: Sequence[Outcome], position: int) -> None:
        """Raise Mistake unless the commands from `position` on have ended as on the first replica."""
        for number, found in enumerate(outcomes, position):
            expected = self.outcomes[number]
            require(found.matches(expected), contrast(self.commands[number], found, expected))

    def expect(self, driver: Driver, position: int) -> None:
        """Raise Mistake unless an engine has the state of `position`."""
        when = f"after {self.commands[position - 1]!r:.200}" if position else "before any command"
        difference = self.difference(driver.ask(self.queries), position)
        require(not difference, f"{when}, {difference}")
        if self.compares_digests:
            cause = "unless `digest` is wrong, that command or an earlier one isn't deterministic"
            require(whole_digest(driver.engine) == self.digests[position], f"{when}, only the digests differ: {cause}")

    def difference(self, answers: Sequence[Outcome], position: int) -> str:
        """Describe the first answer that differs from that at `position`, or return ""."""
        for query, found, expected in zip(self.queries, answers, self.answers[position], strict=True):
            if not found.matches(expected):
                return contrast(query, found, expected)
        return ""

    def sample_changes(self) -> list[int]:
        """Return the first and the last of `changes` for each type of command."""
        first = {type(self.commands[position]): position for position in reversed(self.changes)}
        last = {type(self.commands[position]): position for position in self.changes}
        return sorted({*first.values(), *last.values()})


def contrast(request: Any, found: Outcome, expected: Outcome) -> str:
    """Describe an unexpected outcome."""
    return f"{request!r:.200} {found} (expected: {expected})"
