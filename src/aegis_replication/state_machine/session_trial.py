"""Lets a dry run judge the commands of the next entry by the real rules of sessions, without changing any session."""

from aegis_replication._base.ids import SessionId
from aegis_replication.state_machine.sessions import SessionMachine, SessionTable


class SessionTrial(SessionTable):
    """Copies of the sessions that the next entry uses. Its `judge` is exact for as long as it `is_certain`."""

    def __init__(self, real: SessionMachine, stamp: int) -> None:
        # Each copy adds to the limit of sessions, which is therefore reached together with the real one.
        super().__init__(real._sessions_max - real.session_count, real._result_bytes_max, real._all_result_bytes_max)
        self._real, self._oldest_kept, self.result_bytes = real, stamp - real._idle_timeout_stamp, real.result_bytes
        self.known: set[SessionId] = set()  # the names that were looked up
        self.is_certain = True  # whether a further handler may run

    def add(self, name: SessionId) -> None:
        """Copy a session that isn't `known` yet, unless the entry will find it idle for too long."""
        self.known.add(name)
        if (real := self._real._sessions.get(name)) is not None and real.used >= self._oldest_kept:
            self._sessions[name] = real.copy()
            self._sessions_max += 1

    def _evict_oldest(self) -> None:
        """End the entry instead, because the victim may be the session of a later command."""
        self.is_certain = False

    _evict_until_within_limit = _evict_oldest
