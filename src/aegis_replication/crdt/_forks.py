"""Keeps a forked child from writing under an actor id that its parent has drawn. The child draws its own."""

from typing import Final, Protocol
from weakref import WeakValueDictionary

from aegis_replication._base.system.forking import call_before_fork, call_in_forked_child


class _Replica(Protocol):
    """The methods of a replica that a fork needs."""

    def end_rounds(self) -> None:
        """Close the open counter rounds."""

    def _forget_actor(self) -> None:
        """Drop the actor id."""


_watched: Final[WeakValueDictionary[int, _Replica]] = WeakValueDictionary()  # by identity: replicas aren't hashable


def watch_forks(replica: _Replica) -> None:
    """Note a replica whose actor id the program hasn't chosen."""
    _watched[id(replica)] = replica


def _replicas() -> list[_Replica]:
    """Return the watched replicas. `valuerefs` copies in one step, so another thread may add one meanwhile."""
    return [replica for reference in _watched.valuerefs() if (replica := reference()) is not None]


def _end_rounds() -> None:
    """Treat the fork as an export, so that a reset in the child can't undo the parent's later updates."""
    for replica in _replicas():
        replica.end_rounds()


def _forget_actors() -> None:
    """Make each replica draw a new id at its next write."""
    for replica in _replicas():
        replica._forget_actor()


call_before_fork(_end_rounds)
call_in_forked_child(_forget_actors)
