"""The kind of machine that a host runs in threads, outside its event loop."""

from collections.abc import Callable

from aegis_replication.state_machine.base import DurableCommandMachine
from aegis_replication.state_machine.durable_sessions import DurableSessionMachine
from aegis_replication.state_machine.sessions import IDLE_MS, SESSIONS_MAX


class ThreadedMachine(DurableSessionMachine):
    """A machine whose state and sessions only tasks may use: see `_core.replica.machine_tasks`."""

    def __init__(
        self,
        own: DurableCommandMachine,
        *,
        readers: int,
        finish_copies: Callable[[], None] = lambda: None,
        sessions_max: int = SESSIONS_MAX,
        idle_ms: int = IDLE_MS,
    ) -> None:
        super().__init__(own, sessions_max=sessions_max, idle_ms=idle_ms)
        self.readers = readers  # how many queries may run beside the writer
        self.finish_copies = finish_copies  # makes the pieces of `freeze` readable, beside the writer
        self.is_stopping = False  # the host sets it. Long tasks then end early, and are not reported
