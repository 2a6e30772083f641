"""The reference model of logged calls, which only entry formats before FORMAT_EFFECTS (9) have."""

from typing import Any

from aegis_replication._base.ids import LogIndex
from aegis_replication.simulation.checkers.class_runs import RecordingRunner, State
from aegis_replication.simulation.checkers.model import Answer, to_model_answer
from aegis_replication.state_machine.base import STAMP_LOGICAL_BITS


def after_call(runner: RecordingRunner, state: State, call: Any, index: LogIndex, stamp: int) -> tuple[State, Answer]:
    """Return the state of an instance after a logged call in the entry at `index`, and the answer."""
    draft = runner.draft_of(state._replace(number=index, clock_ms=stamp >> STAMP_LOGICAL_BITS))
    result, _ = runner.replayer().replay(draft, call)
    return runner.state_of(draft), to_model_answer(result)
