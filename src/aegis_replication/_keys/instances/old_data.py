"""Calls in the log, as entry formats before FORMAT_EFFECTS (9) have them. Each replica runs each call.

This is needed only to replay old logs, and to run beside members of older releases. It gives equal replicas only if
the commands are deterministic, and the class is the same on every node and at every start.
"""

from collections.abc import Callable, Container, Generator, Iterator
from typing import Any, Final, Protocol

from aegis_replication._keys.instances.classes import Draft, Unreadable, explain_missing
from aegis_replication._keys.instances.encoded import ABSENT_TOKEN, CALLS_TOKEN, EncodedInstance
from aegis_replication._keys.instances.messages import STALE_EFFECT, AnyEdit, DeleteInstance, Effect, InstanceCommand
from aegis_replication._keys.instances.table import InstanceTable
from aegis_replication.errors import IncompatibleVersion
from aegis_replication.state_machine.base import SESSION_EXPIRED, Failure, Steps

_RESULT_LOST: Final = Failure(SESSION_EXPIRED, "the result of this command was lost in a recovery")


class Replayer(Protocol):
    """Runs the logged calls of one class. `_classes.old_data` implements it."""

    def make_draft(self, encoded: EncodedInstance, index: int) -> Generator[int, None, Draft]:
        """Do as `InstanceClass.make_draft` for `replay`."""

    def replay(self, draft: Draft, call: Any) -> tuple[Any, list[AnyEdit]]:
        """Do as `InstanceClass.run_command` for a logged call. Raises IncompatibleVersion."""


class LoggedCalls:
    """The logged calls of one group. An offline recovery has no classes, so it defers them in its snapshot."""

    def __init__(self) -> None:
        # Whether a snapshot with deferred calls needs their class. An offline tool keeps them deferred.
        self.requires_classes = False
        # Whether logged calls are kept for the node that restores the next snapshot. Only for an offline recovery.
        self.defers_commands = False
        self.has_run = False  # whether this process has run a logged call

    def require_class(self, name: str, classes: Container[str]) -> None:
        """Raise IncompatibleVersion if a call of the class `name` can be neither run nor deferred."""
        if name not in classes and not self.defers_commands:
            raise IncompatibleVersion(f"the log holds a call of {name}, and {explain_missing('this node', name)}")

    def run(self, table: InstanceTable, key: bytes, call: Any, now_ms: int, index: int | None = None) -> Steps:
        """Run a call, store its changes, and return its result. Raises IncompatibleVersion if the class can't.

        `index` is the number that the command sees; by default the one after that of the instance's last command.
        """
        assert table.cls is not None, "a call for a table without its class"
        self.has_run = True
        replayer: Replayer = table.cls.replayer()
        stored, count = table.find(key)
        try:
            draft = stored.draft or (yield from replayer.make_draft(stored, count))
            draft.index = count + 1 if index is None else index
            # The clock of a shard that was split off may be behind its parent's.
            draft.instance["clock_ms"] = stored.clock_ms = max(stored.clock_ms, now_ms)
            result, changes = replayer.replay(draft, call)
        except Unreadable as error:
            raise IncompatibleVersion(f"{error}: run the version that wrote it, or a newer one") from None
        if stored.token == ABSENT_TOKEN and type(result) is Failure:
            return result
        yield from stored.apply(changes)
        stored.token, stored.view = CALLS_TOKEN, draft.instance
        yield from table.store(key, stored, draft.index, draft.unlogged)
        if table.resident(key) is stored:
            stored.draft, draft.unlogged = draft, []
        return result

    def run_deferred(
        self, name: str, table: InstanceTable, apply: Callable[[InstanceTable, int, InstanceCommand | Effect], Steps]
    ) -> Iterator[int]:
        """Apply and remove the deferred commands of a table, in steps. Raises IncompatibleVersion without the class."""
        if table.cls is None:
            if table.deferred_commands and self.requires_classes:
                raise IncompatibleVersion(f"a snapshot holds calls of {name}, and {explain_missing('this node', name)}")
            return
        for count, (now_ms, command) in enumerate(table.deferred_commands, 1):
            yield from apply(table, now_ms, command)
            if not count % 100:
                yield count
        table.deferred_commands = []


def defer(table: InstanceTable, now_ms: int, command: InstanceCommand | Effect) -> Failure:
    """Keep a call, or a command that follows one, for `LoggedCalls.run_deferred`. Return the result for its session."""
    if isinstance(command, Effect) and command.base not in _tokens_after_deferred(table, command.key):
        return STALE_EFFECT  # any other result would make its session skip the effect of the next attempt
    table.deferred_commands.append((now_ms, command))
    return _RESULT_LOST


def _tokens_after_deferred(table: InstanceTable, key: bytes) -> tuple[int, ...]:
    """Return the tokens that an instance may have once the deferred commands of its table are applied."""
    last = next((command for _, command in reversed(table.deferred_commands) if command.key == key), None)
    if last is None:
        return (table.find(key)[0].token,)
    if isinstance(last, Effect):
        return (last.token,)
    return (ABSENT_TOKEN,) if isinstance(last, DeleteInstance) else (CALLS_TOKEN, ABSENT_TOKEN)  # the call may fail
