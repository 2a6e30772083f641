"""The record of a run: what the operator has typed, what has happened meanwhile, and the first violation."""

import asyncio
from collections import Counter
from itertools import count

INVARIANTS: list["Invariant"] = []


class Invariant(str):
    """The name of a rule that runs check. Creating one adds it to INVARIANTS, each of which needs a control."""

    def __init__(self, name: str) -> None:
        INVARIANTS.append(self)


class Record:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.transcript: list[str] = []  # the operator's commands, with procedures and faults as comments
        self.events: list[str] = []  # the same lines with their times, and the nodes' logs
        self.counts: Counter[str] = Counter()
        self._loop, self._began = loop, loop.time()
        self.violation: asyncio.Future[str] = self._loop.create_future()
        self._positions = count(1)

    def position(self) -> int:
        """Return a number that is higher than all earlier ones, which orders calls and their returns."""
        return next(self._positions)

    def command(self, line: str) -> None:
        self.transcript.append(line)
        self.log(f"$ {line}")

    def comment(self, text: str) -> None:
        self.transcript.append(f"# {text}")
        self.log(f"# {text}")

    def log(self, text: str) -> None:
        self.events.append(f"{self._loop.time() - self._began:8.3f} {text}")

    def violate(self, invariant: Invariant, detail: str) -> None:
        """End the run, unless an earlier violation has ended it."""
        if not self.violation.done():
            self.log(f"# Violated: {invariant}")
            self.violation.set_result(f"{invariant}: {detail}")
