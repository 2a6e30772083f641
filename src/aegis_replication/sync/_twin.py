"""The bases of the blocking classes, and the helpers with which they call their async twins."""

from typing import Any, Self

from aegis_replication._base.loop_thread import LoopThread
from aegis_replication.errors import InvalidArgument


class GeneratedTwin:
    """The base of the classes that `make sync` writes."""

    _inner: Any
    _thread: LoopThread

    @classmethod
    def around(cls, inner: Any, thread: LoopThread) -> Self:
        """Return the blocking form of `inner`, which lives on the event loop of `thread`."""
        self = cls.__new__(cls)
        self._inner, self._thread = inner, thread
        return self


class Twin[Inner]:
    """The blocking form of an async object."""

    def __init__(self, inner: Inner, thread: LoopThread) -> None:
        self._inner = inner
        self._thread = thread

    @classmethod
    def around(cls, inner: Inner, thread: LoopThread) -> Self:
        """Return the blocking form of `inner`, which lives on the event loop of `thread`."""
        return cls(inner, thread)


def client_parts(db: object) -> tuple[Any, LoopThread]:
    """Return the async twin of a blocking client, and its thread. Raises InvalidArgument."""
    if not (isinstance(db, GeneratedTwin) and hasattr(db, "transaction")):
        raise InvalidArgument(f"db = {db!r}: give a blocking client, as returned by sync.connect() or sync.open()")
    return db._inner, db._thread


def on_loop(owner: Any, target: object) -> Any:
    """Return a proxy whose methods run those of `target` on the loop of `owner`, a client, transaction or snapshot."""
    return _Proxy(owner, target, "call")


def on_short_path(owner: Any, target: object) -> Any:
    """Return a proxy like that of `on_loop`, for methods that begin in the calling thread."""
    return _Proxy(owner, target, "call_short")


class _Proxy:
    """Blocks the calling thread until a coroutine method of its target is done."""

    def __init__(self, owner: Any, target: object, how: str) -> None:
        self._owner, self._target, self._how = owner, target, how

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._target, name)
        return lambda *args, **options: getattr(self._owner._thread, self._how)(method(*args, **options))
