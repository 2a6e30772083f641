"""How type checkers see @command and @query methods, and the proxies that call them. Nothing here is instantiated.

Python's type system can't derive a class whose methods are awaitable versions of another's. A descriptor, however, can
have one type on its class and another on an instance. So an async proxy is declared as the class itself, where a marked
method returns a coroutine, and a blocking proxy as an instance, where it returns its result.
"""

from collections.abc import Callable, Coroutine
from typing import Annotated, Any, Concatenate, ParamSpec, Protocol, TypeAlias, TypeVar, overload

from aegis_replication._base.options import ReadLevel, ReadReplica
from aegis_replication.state_machine._requests import Command

P = ParamSpec("P")
R = TypeVar("R")
Owner = TypeVar("Owner")
Owner_contra = TypeVar("Owner_contra", contravariant=True)
Result_co = TypeVar("Result_co", covariant=True)
Request_co = TypeVar("Request_co", covariant=True)
Reply_co = TypeVar("Reply_co", covariant=True)

AsyncProxy: TypeAlias = type[Owner]
BlockingProxy: TypeAlias = Annotated[Owner, "a proxy"]


class MethodCall(Protocol[Owner_contra, P, Result_co, Reply_co]):
    """A marked method as an attribute. A call through a proxy returns `Reply_co`: the result, or a coroutine of it.

    A ParamSpec can't be extended by keywords, so the method's own arguments are unchecked in a call with options.
    """

    __name__: str

    @overload
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Reply_co: ...
    @overload
    def __call__(self, machine: Owner_contra, /, *args: P.args, **kwargs: P.kwargs) -> Result_co: ...
    @overload
    def __call__(self, *args: Any, consistency: ReadLevel | None, **kwargs: Any) -> Reply_co: ...
    @overload
    def __call__(self, *args: Any, replica: ReadReplica, **kwargs: Any) -> Reply_co: ...
    @overload
    def __call__(self, *args: Any, max_staleness: float | None, **kwargs: Any) -> Reply_co: ...
    @overload
    def __call__(
        self, *args: Any, timeout: float | None, consistency: None = None, replica: None = None, **kwargs: Any
    ) -> Reply_co: ...


class RequestableCall(
    MethodCall[Owner_contra, P, Result_co, Reply_co], Protocol[Owner_contra, P, Result_co, Reply_co, Request_co]
):
    """A marked method as an attribute of its class."""

    def request(self, *args: P.args, **kwargs: P.kwargs) -> Request_co:
        """Return a call of an engine's method as a Command or Query."""
        ...


class MarkedMethod(Protocol[P, Result_co, Request_co]):
    """The result of @command and @query."""

    def request(self, *args: P.args, **kwargs: P.kwargs) -> Request_co:
        """Return a call of an engine's method as a Command or Query, within the body of its class."""
        ...

    @overload
    def __get__[Owner](
        self, machine: None, owner: type[Owner], /
    ) -> RequestableCall[Owner, P, Result_co, Coroutine[Any, Any, Result_co], Request_co]: ...
    @overload
    def __get__[Owner](self, machine: Owner, owner: type[Owner], /) -> MethodCall[Owner, P, Result_co, Result_co]: ...


class CommandMark(Protocol):
    """The result of `command(adds_data=...)`."""

    def __call__(self, method: Callable[Concatenate[Any, P], R], /) -> MarkedMethod[P, R, Command[R]]: ...


class Engine:
    """The base by which a client knows an SQLiteEngine, without importing that class."""

    __slots__ = ()


class AsyncCall[Owner]:
    """The `call` method of an async proxy."""

    async def __call__(self, method: MethodCall[Owner, P, R, Any], /, *args: P.args, **kwargs: P.kwargs) -> R:
        raise NotImplementedError


class BlockingCall[Owner]:
    """The `call` method of a blocking proxy."""

    def __call__(self, method: MethodCall[Owner, P, R, Any], /, *args: P.args, **kwargs: P.kwargs) -> R:
        raise NotImplementedError


class ProxyCall(Protocol):
    """The attribute `call`, which only proxies have."""

    @overload
    def __get__[Owner](self, machine: None, owner: type[Owner], /) -> AsyncCall[Owner]: ...
    @overload
    def __get__[Owner](self, machine: Owner, owner: type[Owner], /) -> BlockingCall[Owner]: ...
