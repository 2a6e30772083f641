"""Mutants of the rule by which recorded transactions within one shard share an entry."""

from typing import Any

from aegis_replication._core.engines import recordings
from aegis_replication._core.engines.recorder import Recorder
from aegis_replication.simulation.mutants.mutant import MutantGroup, instead, replaced

bugs = MutantGroup()  # no scenario records transactions, so tests of SQLiteEngine find these

bugs.add(
    "transaction_ends_entry",
    "each transaction within one shard needs an entry of its own",
    instead(Recorder, "_is_like_a_command", lambda recorder, position, step: False),
)


@bugs.around(Recorder, "_is_like_a_command")
def entry_continues_past_refused_part(is_like_a_command: Any, recorder: Recorder, position: int, step: bytes) -> Any:
    """The calls behind a refused transaction are recorded on its changes, which no replica will apply."""
    with replaced(recorder, "_made", dict.fromkeys(recorder._made, recordings.NOT_RECORDED)):
        return is_like_a_command(recorder, position, step)
