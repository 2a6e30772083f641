"""The class `Control`, and shorthands for its patches."""

import re
from dataclasses import replace
from inspect import iscoroutinefunction
from typing import Any

from aegis_replication.simulation.mutants import MUTANTS
from aegis_replication.simulation.mutants.mutant import Patch
from tests.lifecycle.plan import TIMEOUTS, Plan

TWO_SHARDS = {
    "birth": "found_with_shards",
    "shard_flags": {"shards": 2, "strategy": "hash", "replication.replication_factor": 1},
}


class Control:
    """A fault in the product, and a script that exposes it with nearly every seed.

    * `violates`: a pattern for the beginning of the violation; usually an invariant.
    * `plan`: fields of `Plan`. By default, the cluster is one node with the memory store, and no fault strikes.
    """

    seeds = range(6)  # of which one has to find it

    def __init__(self, patches: list[Patch], violates: str, workload: str, script: str, **plan: Any) -> None:
        self.patches, self.violates, self.workload = patches, violates, workload
        self._plan = {"workloads": [workload], "script": script, "stores": ["memory"], **plan}

    def direct(self, drawn: Plan) -> Plan:
        """Return the plan of this control's run."""
        plain = replace(drawn, state_machine="", sites=[], raft={**TIMEOUTS}, faults=[], slow_pieces=0)
        return replace(plain, **{"birth": "found", "founders": 1} | self._plan)

    def is_found_in(self, problems: list[str]) -> bool:
        return any(re.match(self.violates, each) for each in problems)


class Search(Control):
    """A control that needs a fault at the right moment. Its runs draw from a few procedures and faults.

    It has to be found within `seeds_max` seeds. `seed` has found it last, and is tried first.
    """

    def __init__(
        self, patches: list[Patch], violates: str, faults: str, seeds_max: int, seed: int, **plan: Any
    ) -> None:
        super().__init__(patches, violates, "keys", plan.pop("script", ""), faults=faults.split(), **plan)
        self.seeds = [seed, *range(seeds_max)]

    def direct(self, drawn: Plan) -> Plan:
        """Return the drawn plan with this control's fields, and with appends of one entry."""
        return replace(drawn, raft=TIMEOUTS | {"append_bytes_max": 1}, **self._plan)


def mutants(*names: str) -> list[Patch]:
    """Return the patches of these mutants of the simulator."""
    by_name = {mutant.name: mutant for mutant in MUTANTS}
    return [patch for name in names for patch in by_name[name].patches]


def off(owner: Any, name: str, result: Any = None) -> Patch:
    """Return a patch after which a function, coroutine function or property only returns `result`."""

    async def skip(*_: Any, **__: Any) -> Any:
        return result

    def make(original: Any) -> Any:
        if isinstance(original, property):
            return property(lambda _: result)
        return skip if iscoroutinefunction(original) else lambda *_, **__: result

    return Patch(owner, name, make)
