"""A simulated cluster whose engines have dry runs, and a command that raises in half of all states."""

from collections.abc import Callable, Iterable
from typing import Any, Final, cast

from aegis_replication._core.engines.dry_runner import DryRunner
from aegis_replication._core.engines.shards.machine import EngineShard
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation._engine_splits.checker import SplitChecker
from aegis_replication.simulation._engine_splits.cluster import EngineFiles, SplitCluster
from aegis_replication.simulation._engine_splits.engine import Append, ListEngine, Lists, State
from aegis_replication.simulation._engine_splits.history import Rows
from aegis_replication.state_machine._threaded import ThreadedMachine
from aegis_replication.state_machine.base import DurableCommandMachine
from aegis_replication.state_machine.sessions import SESSIONS_MAX
from aegis_replication.storage_engine import handles

IDLE_MS: Final = 700  # after which a session expires


class AppendIf(Append, frozen=True):
    """Append, and then raise unless the row's former length has this parity. The error's text is the former row."""

    parity: int


class DryRunChecker(SplitChecker):
    """Also checks that no logged command raises."""

    def on_raised(self, detail: str) -> None:
        """Note that a handler has raised outside of a dry run."""
        self._broken.append(InvariantBroken("no logged command raises", detail))


class _FallibleLists(Lists):
    """The handlers, with one that may raise."""

    is_dry = False

    @handles(AppendIf)
    def append_if(self, command: AppendIf) -> Rows:
        rows = self.append(command)
        *before, _ = rows[command.key]
        if len(before) % 2 == command.parity:
            return rows
        if not self.is_dry:
            self._host.watcher.on_raised(f"{command} meets {before} on {self._host.node}")
        raise ValueError(before)


class _DryRunEngine(ListEngine):
    """A ListEngine that is also a DryRunMachine."""

    _lists_type = _FallibleLists
    _lists: _FallibleLists

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.handlers[AppendIf] = self._lists.append_if

    def run_dry(self, stamp: int, run: Callable[[], int]) -> int:
        """Call `run` on a copy of the state."""
        lists, state = self._lists, self._lists.state
        lists.state, lists.is_dry = State(dict(state.rows), state.ticks), True
        count = run()
        lists.state, lists.is_dry = state, False
        return count

    def repeat_commands(self, commands: Iterable[Any]) -> None:
        """Run the handlers of commands that have passed."""
        for command in commands:
            self.try_command(command)

    def try_command(self, command: Any) -> Any:
        """Return the result of a command's handler, or raise its exception."""
        return self.handlers[command.__class__](command)


class _DryRunFiles(EngineFiles):
    """The OwnShards of a host whose engines have dry runs."""

    _engine_type = _DryRunEngine

    def _wrap(self, engine: Any, own: EngineShard) -> ThreadedMachine:
        """Return a machine with dry runs and short sessions."""
        machine = self._kind.wrap(cast(DurableCommandMachine, own), SESSIONS_MAX, IDLE_MS)
        machine.tester = DryRunner(engine, own, machine)
        return machine


class DryRunCluster(SplitCluster):
    """A SplitCluster whose leaders try each command first."""

    _watch_type, _files_type = DryRunChecker, _DryRunFiles
