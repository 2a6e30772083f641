"""The state machine under test and its workload: the key-value machine or a user's class."""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from inspect import getattr_static
from random import Random
from typing import Any, Protocol

import msgspec

from aegis_replication._base.ids import GroupId
from aegis_replication.config.classes import import_class
from aegis_replication.errors import InvalidArgument, LimitExceeded
from aegis_replication.simulation.bank import BankWorkload
from aegis_replication.simulation.checkers.model import KeyValueModel, SessionModel
from aegis_replication.simulation.checkers.user_model import UserModel
from aegis_replication.simulation.own_disk import KeyValueOnDisk
from aegis_replication.simulation.workload import Ask, Client, KeyValueWorkload
from aegis_replication.state_machine._user.api import COMMAND_KIND, MARK, QUERY_KIND, StateMachine, method_of
from aegis_replication.state_machine._user.machine import UserMachine
from aegis_replication.state_machine.base import Machine
from aegis_replication.state_machine.durable_sessions import DurableSessionMachine
from aegis_replication.state_machine.key_value import KeyValueMachine
from aegis_replication.state_machine.sessions import SessionMachine


class Workload(Protocol):
    """The source of the clients' requests."""

    def choose(self, client: Client, random: Random) -> Ask:
        """Return the next request of `client`."""

    def learn(self, asked: Ask, result: Any) -> None:
        """Record the result of a request."""

    def read_all(self) -> list[Ask]:
        """Return the reads to make at the end of a run."""


class Subject(Protocol):
    """A state machine under test, with its reference model and its workload."""

    def make_machine(self, sessions_max: int, idle_ms: int) -> Machine:
        """Return a new machine for one replica."""

    def make_model(self, sessions_max: int, idle_ms: int) -> SessionModel:
        """Return the reference model against which results are checked."""

    def make_workload(self, groups: Sequence[GroupId], skew: float, is_uniform: bool) -> Workload:
        """Return the workload of one run."""


class KeyValueSubject:
    """The key-value machine, in memory or on a disk of its own."""

    def __init__(self, *, keeps_its_state: bool = False, is_bank: bool = False) -> None:
        self._has_own_storage, self._is_bank = keeps_its_state, is_bank

    def make_machine(self, sessions_max: int, idle_ms: int) -> Machine:
        if self._has_own_storage:
            return DurableSessionMachine(KeyValueOnDisk(), sessions_max=sessions_max, idle_ms=idle_ms)
        return SessionMachine(KeyValueMachine(), sessions_max=sessions_max, idle_ms=idle_ms)

    def make_model(self, sessions_max: int, idle_ms: int) -> SessionModel:
        return KeyValueModel(sessions_max, idle_ms)

    def make_workload(self, groups: Sequence[GroupId], skew: float, is_uniform: bool) -> Workload:
        if self._is_bank and not is_uniform:
            return BankWorkload(groups)
        return KeyValueWorkload(groups, key_count=4, skew=skew, is_uniform=is_uniform)


class UserSubject:
    """A user's StateMachine.

    Requests are drawn from the types of its methods' parameters, unless it has a static method
    `simulated_request(random)` that returns one, made with `call(Inventory.reserve, "teapot", 1)`.
    """

    def __init__(self, machine: type[StateMachine]) -> None:
        self._machine_class = machine
        self.draw_request = self._make_request_generator()

    def _make_user_machine(self) -> UserMachine:
        return UserMachine(self._machine_class())

    def make_machine(self, sessions_max: int, idle_ms: int) -> Machine:
        return SessionMachine(self._make_user_machine(), sessions_max=sessions_max, idle_ms=idle_ms)

    def make_model(self, sessions_max: int, idle_ms: int) -> SessionModel:
        return UserModel(self._make_user_machine, sessions_max, idle_ms)

    def make_workload(self, groups: Sequence[GroupId], skew: float, is_uniform: bool) -> Workload:
        return UserWorkload(groups, skew, self.draw_request)

    def _make_request_generator(self) -> Callable[[Random], tuple[Any, bool]]:
        """Return a function that draws a request and reports whether it is a query."""
        self._make_user_machine()  # raises early if the class is invalid
        functions = [getattr_static(self._machine_class, name) for name in dir(self._machine_class)]
        methods = [method_of(function) for function in functions if callable(function) and hasattr(function, MARK)]
        commands = [method.arguments for method in methods if method.kind == COMMAND_KIND]
        queries = [method.arguments for method in methods if method.kind == QUERY_KIND]
        own = getattr(self._machine_class, "simulated_request", None)
        if own is not None:
            _is_query(own(Random(0)), commands, queries, self._machine_class)  # raises now, not in the middle of a run
            return lambda random: _is_query(own(random), commands, queries, self._machine_class)
        for arguments in (*commands, *queries):
            draw_call(arguments, Random(0))  # raises now, not in the middle of a run
        return lambda random: _draw_request(random, commands, queries)


def _is_query(request: Any, commands: list[type], queries: list[type], owner: type) -> tuple[Any, bool]:
    kind = next((kind for kind in (*commands, *queries) if kind.__name__ == type(request).__name__), None)
    if kind is None:
        raise InvalidArgument(
            f"{owner.__qualname__}.simulated_request returned {request!r:.200}: return "
            f"call({owner.__qualname__}.<method>, ...)"
        )
    return kind(*msgspec.structs.astuple(request)), kind in queries  # with the defaults that `call` leaves out


def _draw_request(random: Random, commands: list[type], queries: list[type]) -> tuple[Any, bool]:
    is_query = bool(queries) and random.random() < 0.3
    return draw_call(random.choice(queries if is_query else commands), random), is_query


def check_size(asked: Ask, segment_bytes: int) -> None:
    """Raise LimitExceeded if a request is too large for the small segments of a simulated log."""
    limit = segment_bytes - 8192
    size = len(msgspec.msgpack.encode(asked.body))
    if size > limit:
        raise LimitExceeded(f"{type(asked.body).__name__} (segment_bytes={segment_bytes:,})", size, limit)


class UserWorkload:
    """Draws requests for a user's machine."""

    def __init__(self, groups: Sequence[GroupId], skew: float, draw: Callable[[Random], tuple[Any, bool]]) -> None:
        self._groups = list(groups)
        self._skew = skew
        self._draw_request = draw

    def choose(self, client: Client, random: Random) -> Ask:
        group = self._groups[0] if random.random() < self._skew else random.choice(self._groups)
        request, is_query = self._draw_request(random)
        return Ask(group, request, (), is_query=is_query)

    def learn(self, asked: Ask, result: Any) -> None:
        pass

    def read_all(self) -> list[Ask]:
        return []


# --- where the class comes from -------------------------------------------------------------------------------------


def find_subject(spec: str | None) -> Subject:
    """Return the subject named "package.module:Class" or "path/to/file.py:Class"; for None, the key-value machine.

    Raises InvalidArgument if `spec` doesn't name a StateMachine.
    """
    return KeyValueSubject() if spec is None else UserSubject(import_class(spec))


# --- arguments ------------------------------------------------------------------------------------------------------


def draw_call(arguments: type, random: Random) -> Any:
    """Draw a command or query from its argument types. Few distinct values are used, so that clients contend."""
    fields = msgspec.inspect.type_info(arguments).fields  # type: ignore[attr-defined]
    try:
        return arguments(**{field.encode_name: draw_value(field.type, random) for field in fields})
    except KeyError as error:
        raise InvalidArgument(
            f"{arguments.__name__}: no values can be drawn for a parameter of type {error.args[0]}: give the class a "
            "static method simulated_request(random) that returns call(Class.method, ...)"
        ) from None


def draw_value(type_: Any, random: Random) -> Any:
    """Draw a value of a type. Raises KeyError with the type's name if the type is unsupported."""
    draw = _DRAW_BY_TYPE.get(type(type_).__name__)
    if draw is None:
        raise KeyError(type(type_).__name__.removesuffix("Type"))
    return draw(type_, random)


def _draw_fields(type_: Any, random: Random) -> Any:
    return type_.cls(**{field.name: draw_value(field.type, random) for field in type_.fields})


def _draw_items(type_: Any, random: Random) -> list[Any]:
    return [draw_value(type_.item_type, random) for _ in range(random.randint(0, 3))]


_DRAW_BY_TYPE: dict[str, Callable[[Any, Random], Any]] = {
    "IntType": lambda type_, random: random.choice((0, 1, 2, 3, 5, 8, -1)),
    "FloatType": lambda type_, random: random.choice((0.0, 1.0, 0.25, -2.5, 1e9)),
    "StrType": lambda type_, random: random.choice(("a", "b", "c", "d")),
    "BytesType": lambda type_, random: random.choice((b"", b"a", b"b")),
    "BoolType": lambda type_, random: random.random() < 0.5,
    "NoneType": lambda type_, random: None,
    "DateTimeType": lambda type_, random: datetime.fromtimestamp(random.randrange(10**9), UTC),
    "EnumType": lambda type_, random: random.choice(list(type_.cls)),
    "LiteralType": lambda type_, random: random.choice(type_.values),
    "UnionType": lambda type_, random: draw_value(random.choice(type_.types), random),
    "ListType": _draw_items,
    "VarTupleType": lambda type_, random: tuple(_draw_items(type_, random)),
    "TupleType": lambda type_, random: tuple(draw_value(each, random) for each in type_.item_types),
    "SetType": lambda type_, random: set(_draw_items(type_, random)),
    "FrozenSetType": lambda type_, random: frozenset(_draw_items(type_, random)),
    "DictType": lambda type_, random: {
        draw_value(type_.key_type, random): draw_value(type_.value_type, random) for _ in range(random.randint(0, 3))
    },
    "StructType": _draw_fields,
    "DataclassType": _draw_fields,
    "CustomType": lambda type_, random: _raise_unsupported_type(type_),
}


def _raise_unsupported_type(type_: Any) -> Any:
    raise KeyError(getattr(type_.cls, "__name__", str(type_.cls)))
