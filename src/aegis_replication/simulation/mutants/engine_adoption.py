"""Mutants of the steps by which the shards of an SQLiteEngine adopt `shard_by`."""

from collections.abc import Iterator
from typing import Any

from aegis_replication._core.engines.recorder import Recorder
from aegis_replication._core.sharding import format_hold, manager
from aegis_replication._core.sharding.node_reports import NodeReports
from aegis_replication.shard.catalog import Catalog
from aegis_replication.simulation.mutants.mutant import MutantGroup, instead
from aegis_replication.state_machine._adoption import Adopter

bugs = MutantGroup()  # no scenario has a declaration, so tests of SQLiteEngine find these

bugs.add(
    "shared_tables_not_compared",
    "the entry format rises although a shared table differs between shards",
    instead(format_hold, "_differing_tables", lambda passed: iter(())),
)
bugs.add(
    "generated_ids_not_compared",
    "the entry format rises although two shards generate the same ids",
    instead(format_hold, "_overlapping_ids", lambda passed: iter(())),
)


@bugs.around(manager, "format_obstacles")
def one_passed_shard_suffices(format_obstacles: Any, catalog: Catalog, reports: NodeReports) -> Iterator[str]:
    """The entry format rises as soon as one shard has passed the check of `shard_by`."""
    told = (reports.current(placement) for placement in catalog.placements.values())
    if not any(each and each.passed_check for each in told):
        yield from format_obstacles(catalog, reports)


@bugs.around(Recorder, "run")
def findings_outlast_format(run: Any, recorder: Recorder, *arguments: Any) -> Any:
    """A leader trusts its check from entry format 15, although later writes in that format may have broken a rule."""
    adopter = recorder._sessions.adopter
    if adopter and adopter.findings.tenure.term == recorder._tenure.term:
        _carry_over(adopter, recorder)
    return run(recorder, *arguments)


@bugs.around(Recorder, "run")
def findings_outlast_term(run: Any, recorder: Recorder, *arguments: Any) -> Any:
    """A leader trusts its check from an earlier term, although another leader has written since."""
    adopter = recorder._sessions.adopter
    if adopter and adopter.findings.tenure.entry_format == recorder._tenure.entry_format:
        _carry_over(adopter, recorder)
    return run(recorder, *arguments)


def _carry_over(adopter: Adopter, recorder: Recorder) -> None:
    """Pass off the findings of an earlier tenure as those of the current one."""
    if adopter.findings.tenure != recorder._tenure:
        adopter.findings = adopter.findings._replace(tenure=recorder._tenure, is_due=True)
