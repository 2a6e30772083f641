"""The CRDT objects and the replicated classes of a cluster for blocking programs."""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, cast, overload  # noqa: TID251  # objects are imported at first use

from aegis_replication._base.loop_thread import LoopThread
from aegis_replication._base.options import ObjectLevel
from aegis_replication._classes.api import StateMachine
from aegis_replication.sync._object_methods import K_co, Kind, ObjectMethods
from aegis_replication.sync._twin import Twin

if TYPE_CHECKING:
    from aegis_replication._client.objects import handle


class ObjectHandle(ObjectMethods[K_co], Twin["handle.ObjectHandle[Any]"]):
    """One object of a cluster. `Client.crdt` makes the handle, which has the methods of the object's type.

    All methods take `consistency=` and `timeout=`. Changes return None. `in` and `len` are `contains` and `length`.
    """

    def __init__(self, inner: "handle.ObjectHandle[Any]", thread: LoopThread) -> None:
        super().__init__(inner, thread)
        self.name = inner.name

    @overload
    def at(self, key: Any, kind: type[Kind]) -> ObjectHandle[Kind]: ...
    @overload
    def at(self, key: Any, kind: str) -> ObjectHandle[Any]: ...
    def at(self, key: Any, kind: type | str) -> ObjectHandle[Any]:
        """Return the handle of the object of type `kind` under `key` of this ORMap."""
        return self.around(self._inner.at(key, kind), self._thread)

    def value[V](
        self: "ObjectHandle[handle.HasValue[V]]",
        *,
        consistency: ObjectLevel | None = None,
        timeout: float | None = None,
    ) -> V:
        """Return the object's value, or its type's empty value if it was never updated."""
        return cast(V, self._thread.call(self._inner.value(consistency=consistency, timeout=timeout)))

    def change(
        self,
        method: str,
        /,
        *args: Any,
        consistency: ObjectLevel | None = None,
        timeout: float | None = None,
        **kwargs: Any,
    ) -> None:
        """Call the mutating method named `method`, and return when the update is durable on the node."""
        self._thread.call(self._inner.change(method, *args, consistency=consistency, timeout=timeout, **kwargs))

    def delete_object(self, *, consistency: ObjectLevel | None = None, timeout: float | None = None) -> None:
        """Delete the object, if it exists. A concurrent update survives."""
        self._thread.call(self._inner.delete_object(consistency=consistency, timeout=timeout))

    def changes[V](self: "ObjectHandle[handle.HasValue[V]]", *, timeout: float | None = None) -> Iterator[V]:
        """Yield the value now, and again whenever it has changed. A slow reader skips values and gets the latest."""
        values = self._inner.changes(timeout=timeout)

        async def take() -> Any:
            return await anext(values)

        while True:
            yield self._thread.call(take())

    def _method(self, name: str) -> Callable[..., Any]:
        """Return the blocking call of a method of the object's type."""
        method = getattr(self._inner, name)
        return lambda *args, **kwargs: self._thread.call(method(*args, **kwargs))

    def __dir__(self) -> list[str]:
        return dir(self._inner)

    def __repr__(self) -> str:
        return repr(self._inner)


class MachineProxy[M: StateMachine](Twin[Any]):
    """The commands and queries of a replicated class as blocking methods. `Client.machine` makes one.

    Each takes the arguments of the original and `timeout=`; queries take the options of `Client.get`, too.
    """

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method, thread = getattr(self._inner, name), self._thread

        def asked(*args: Any, **kwargs: Any) -> Any:
            return thread.call_short(method(*args, **kwargs))

        asked.__name__, asked.__doc__ = name, method.__doc__
        vars(self)[name] = asked  # so that the next call doesn't come here
        return asked

    def __dir__(self) -> list[str]:
        return dir(self._inner)


class InstanceProxy[M: StateMachine](MachineProxy[M]):
    """The commands and queries of one instance as blocking methods. `Client.instance` makes one."""
