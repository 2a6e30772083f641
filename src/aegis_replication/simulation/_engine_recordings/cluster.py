"""A simulated cluster whose leaders record their handlers, and the checks of its dry runs."""

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, cast

from msgspec import Raw, msgpack

from aegis_replication._core.engines.dry_runner import step_in
from aegis_replication._core.engines.recorder import Recorder
from aegis_replication._core.engines.shards.machine import EngineShard
from aegis_replication._core.engines.shards.recorded_pruning import RecordedShard
from aegis_replication._core.transactions.commands import Commit, Forget, Resolve
from aegis_replication._core.transactions.engine_steps import EnginePart
from aegis_replication.config.per_replica import ReplicaInfo
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation._engine_dry_runs.cluster import IDLE_MS
from aegis_replication.simulation._engine_recordings.engine import ReplayingEngine, Tape
from aegis_replication.simulation._engine_splits.checker import SplitChecker
from aegis_replication.simulation._engine_splits.cluster import EngineFiles, SplitCluster
from aegis_replication.state_machine._threaded import NextEntry, ThreadedMachine, TriedEntry
from aegis_replication.state_machine.base import DurableCommandMachine
from aegis_replication.state_machine.sessions import write_session


class RecordingChecker(SplitChecker):
    """Also connects the engines with the clients. The scenario sets its first two attributes."""

    random: Random
    sessions_max: int

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.replayed_draws: set[int] = set()
        self.floors: dict[tuple[bytes, int], int] = {}  # the lowest with which each command has reached a dry run

    def report(self, invariant: str, replica: ReplicaInfo, detail: str) -> None:
        """Note that a replica has broken an invariant."""
        self._broken.append(InvariantBroken(invariant, f"shard {replica.shard} on {replica.node} {detail}"))


class _CheckedRecorder(Recorder):
    def __init__(self, engine: ReplayingEngine, own: RecordedShard, sessions: ThreadedMachine) -> None:
        self._tape, self._watched = Tape(engine, own), engine
        super().__init__(self._tape, own, sessions)

    def run(self, commands: Sequence[bytes], entry: NextEntry) -> TriedEntry:
        """Record the commands, and check the sessions and the end of the entry."""
        machine, replica, watcher = self._sessions, self._watched.replica, self._watched.host.watcher
        report, floors, before, began_ms = watcher.report, watcher.floors, self._dump_sessions(), machine.clock_ms()
        tried = super().run(commands, entry)
        if self._dump_sessions() != before:
            report("a dry run changes no session", replica, f"has tried {len(commands)} commands")
        for name, sequence, floor, _ in map(msgpack.decode, commands):
            floors[name, sequence] = min(floor, floors.get((name, sequence), floor))
        for name, each in machine._sessions.items():
            if any(type(it) is Raw and floors[name, ran] > each.floor for ran, it in each.results.items()):
                report("a session forgets acknowledged results", replica, f"keeps {[*each.results]}")
        may_end = self._tape.has_leftovers or self._tape.is_splitting() or machine.clock_ms() > began_ms
        if tried.taken < len(commands) and not may_end and self._leave_shard_free(commands[: tried.taken]):
            report("waiting commands share an entry", replica, f"takes {tried.taken} of {len(commands)}")
        return tried

    def _dump_sessions(self) -> list[tuple[bytes, bytes]]:
        return [(name, write_session(each)) for name, each in self._sessions._sessions.items()]

    def _leave_shard_free(self, commands: Sequence[bytes]) -> bool:
        """Return whether the first command resolves any holder, and none can hold the shard or evict a session."""
        bodies = [msgpack.decode(each)[-1] for each in commands]
        steps = [step_in(body) if type(body) is bytes else body for body in bodies]
        resolved = dict(steps[0].items) if isinstance(steps[0], Resolve) else {}
        is_plain = all(isinstance(each, list | Resolve | Commit | Forget | EnginePart) for each in steps)
        return is_plain and self._own.intents.prepared.keys() <= resolved.keys()


class _RecordingFiles(EngineFiles):
    _engine_type = ReplayingEngine

    def _make_shard(self, engine: Any, sessions: Callable[[], ThreadedMachine]) -> EngineShard:
        """Return a machine that applies recordings."""
        return RecordedShard(engine, engine.run_trial, sessions)

    def _wrap(self, engine: Any, own: Any) -> ThreadedMachine:
        """Return a machine with a recorder and short sessions."""
        machine = self._kind.wrap(cast(DurableCommandMachine, own), self._host.watcher.sessions_max, IDLE_MS)
        machine.tester = _CheckedRecorder(engine, own, machine)
        return machine


class RecordingCluster(SplitCluster):
    """A SplitCluster whose handlers run only on the leaders."""

    _watch_type, _files_type = RecordingChecker, _RecordingFiles
    watch: RecordingChecker
