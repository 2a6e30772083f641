"""A replica's copy of its shard that is written while a split is only ordered, so that commands needn't wait for it.

The writer begins the copy, and from then on notes its commits for it. The copier writes it in short tasks, between
which other copies get their turn. After the Split, the writer adds the last commits. A replica that has no complete
copy by then, as after a restart, copies the frozen shard instead, so no safety depends on this.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from aegis_replication._core.engines.shards.machine import EarlyCopy
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import MachineTaskDone
from aegis_replication._core.replica.machine_tasks import MachineTasks
from aegis_replication.state_machine._redaction import error_text, shown

_NOT_BEGUN: Final = "its copy hasn't begun"


class EarlyCopier:
    """Drives the early copy of one replica. `begin_copy` runs in the writer."""

    def __init__(self, tasks: MachineTasks, begin_copy: Callable[[], EarlyCopy]) -> None:
        self._tasks, self._begin_copy = tasks, begin_copy
        self._copy: EarlyCopy | None = None
        self._is_running = self._is_wanted = False  # whether a task runs, and whether its copy is to be kept
        self.failure = ""  # of the last attempt
        self.on_failure: Callable[[], None] = lambda: None

    @property
    def is_idle(self) -> bool:
        """Whether there is no copy, and no task."""
        return self._copy is None and not self._is_running

    @property
    def is_writing(self) -> bool:
        """Whether there is a copy that isn't complete yet."""
        return self._copy is not None and not self._copy.is_complete

    @property
    def written_bytes(self) -> int:
        """The room that the copy has taken so far."""
        return self._copy.written_bytes if self._copy else 0

    @property
    def lack(self) -> str:
        """Why a split would have to wait for this replica's copy; "" if it wouldn't."""
        if (copy := self._copy) is None:
            return self.failure or _NOT_BEGUN
        return "" if copy.is_complete else f"its copy is {100 * copy.written_bytes // copy.size_bytes} % written"

    def begin(self) -> None:
        """Begin a copy."""
        assert self.is_idle, "a replica has only one early copy"
        self._is_running = self._is_wanted = True
        self._tasks.start_early_copy("writer", self._begin_copy, self._on_begun)

    def _on_begun(self, event: MachineTaskDone, _: Effects) -> None:
        """Keep the new copy, unless it was cancelled meanwhile."""
        self._is_running, self._copy = False, event.value
        if event.error is not None:
            self._fail(event.error)
        elif not self._is_wanted:
            self.cancel()

    def advance(self) -> None:
        """Have the copier write the next piece, if there is one."""
        if (copy := self._copy) is None or self._is_running:
            return
        if not self._tasks.is_loaded:  # the engine's files are being replaced
            self.cancel()
        elif copy.has_work:
            self._is_running = True
            self._tasks.start_early_copy("copier", copy.advance, partial(self._on_advanced, copy))

    def _on_advanced(self, copy: EarlyCopy, event: MachineTaskDone, _: Effects) -> None:
        """Give up a copy that has failed."""
        self._is_running = False
        if event.error is not None and copy is self._copy:
            self._fail(event.error)

    def _fail(self, error: BaseException) -> None:
        """Keep the reason for the status, and free the room."""
        self.cancel()
        self.failure = shown(error_text(error), redact=True)
        self.on_failure()

    def cancel(self) -> None:
        """Give up the copy, if there is one."""
        if self._copy is not None:
            self._copy.cancel()
        self._copy, self._is_wanted, self.failure = None, False, ""

    def take(self) -> EarlyCopy | None:
        """After the Split: hand over the copy if it is complete, and otherwise give it up."""
        if (copy := self._copy) is not None and copy.is_complete:
            self._copy = None
            return copy
        self.cancel()
        return None
