"""The record of each run of a user's command on a leader, from which the models of classes take their states."""

from collections.abc import Callable
from typing import Any, NamedTuple

from aegis_replication._classes.api import StateMachine
from aegis_replication._classes.runner import ClassRunner
from aegis_replication._core.protocol.wire import FAILED, REFUSED
from aegis_replication._keys.instances.classes import Draft
from aegis_replication._keys.instances.encoded import ABSENT_TOKEN, EncodedInstance, as_bytes
from aegis_replication._keys.instances.messages import (
    AnyEdit,
    Effect,
)
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.checkers.model import (
    Answer,
    failure_answer,
    to_model_answer,
)
from aegis_replication.state_machine.base import finish

EFFECTS_PROMISE = "each effect applies once, and only to the state that its command ran on"


class State(NamedTuple):
    """One state of an instance."""

    token: int
    number: int  # of its last command
    clock_ms: int
    values: dict[str, bytes]


ABSENT = State(ABSENT_TOKEN, 0, 0, {})


class Run(NamedTuple):
    """The record of one run of a command on a leader."""

    before: State
    after: State
    answer: Answer


class RecordingRunner(ClassRunner):
    """The runner of a simulated replica. It notes each run in `runs`, under the token of its effect.

    It also calls `on_run` with each command that it has run.
    """

    def __init__(
        self, model: type[StateMachine] | StateMachine, runs: dict[int, Run], on_run: Callable[[Any], None]
    ) -> None:
        super().__init__(model)
        self.runs, self._on_run = runs, on_run

    def run_command(self, draft: Draft, command: Any, *, may_grow: bool = True) -> tuple[Any, list[AnyEdit]]:
        """Run a command, and record the states around it."""
        before = self.state_of(draft)
        result, edits = super().run_command(draft, command, may_grow=may_grow)
        self.runs[draft.encoded.token] = Run(before, self.state_of(draft), to_model_answer(result))
        self._on_run(command)
        return result, edits

    def refusal_for(self, error: Exception) -> Exception:
        """Return `error` itself, so that an unexpected one fails the simulation, and not just one call."""
        return error

    def state_of(self, draft: Draft) -> State:
        """Return the state of a draft's decoded object."""
        values = {name: as_bytes(each.encode(draft.instance[name])) for name, each in self._attributes.items()}
        return State(draft.encoded.token, draft.index, draft.instance["clock_ms"], values)

    def draft_of(self, state: State) -> Draft:
        """Return a new draft in this state."""
        draft: Draft = finish(
            self.make_draft(EncodedInstance(state.token, state.clock_ms, {**state.values}), state.number)
        )
        return draft

    def answer(self, state: State, query: bytes) -> Answer:
        """Return the answer to a query in this state."""
        return to_model_answer(self.run_query(self.draft_of(state).instance, state.number, query))

    def after_effect(self, state: State, effect: Effect) -> tuple[State, Answer]:
        """Return the state of an instance after an effect, and the answer."""
        if effect.base != state.token:
            return state, failure_answer(REFUSED)
        if effect.token == ABSENT_TOKEN:
            return state, failure_answer(FAILED)
        run = self.runs[effect.token]
        if state.values and (run.before.values, run.after.number) != (state.values, state.number + 1):
            raise InvariantBroken(EFFECTS_PROMISE, f"a command ran on {run.before!r:.300}, and not on {state!r:.300}")
        return run.after, run.answer
