"""The base class of the workloads."""

from collections.abc import Sequence
from random import Random
from typing import ClassVar

from tests.lifecycle.clients.programs import Program, Work
from tests.lifecycle.hooks import Hooks
from tests.lifecycle.loss import Loss
from tests.lifecycle.operator import Operator

MOVING_KEYS = {"found_with_shards": 2, "enable_shards": 4, "split": 3, "merge": 3, "move": 2, "recover": 2}
"""The `favours` of a workload whose state has to follow its keys to other shards and nodes."""


class Workload(Hooks):
    """The programs that use one feature, and the invariants of what they see."""

    name: ClassVar[str]
    runs_on: Sequence[str] = ("keys",)  # "keys" for the built-in store, and "engine" for a storage engine
    share = 1.0  # its weight in the draw of a seed's workloads

    def __init__(self, op: Operator, random: Random) -> None:
        self.op, self.random, self.record = op, random, op.record
        self.programs: list[Program] = []
        self.count("runs")

    def launch(self, name: str, work: Work, *, has_one_address: bool = False) -> None:
        """Keep a program running from now on."""
        self.programs.append(Program(self.op, f"{self.name}: {name}", work, self.random, has_one_address))

    def count(self, what: str, number: int = 1) -> None:
        """Add to one of this workload's counts in the summary."""
        self.record.counts[f"workload {self.name}: {what}"] += number

    async def check_programs(self, since: float) -> None:
        for program in self.programs:
            await program.wait_for_success(since)

    async def stop(self) -> None:
        for program in self.programs:
            program.kill()

    def on_new_cluster(self, loss: Loss) -> None:
        for program in self.programs:
            program.on_new_cluster()
