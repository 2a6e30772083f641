"""The state machine under test and its workload: the key-value machine, a bank on it, or a user's class."""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from inspect import getattr_static
from random import Random
from typing import Any, Final, TypeAlias

import msgspec

from aegis_replication._base.ids import GroupId
from aegis_replication._classes.api import COMMAND_KIND, MARK, QUERY_KIND, StateMachine, method_of
from aegis_replication._classes.machine import UserMachine
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.config.classes import import_class
from aegis_replication.errors import InvalidArgument, InvariantBroken, LimitExceeded
from aegis_replication.simulation.checkers.class_runs import RecordingRunner, Run
from aegis_replication.simulation.checkers.classes import UserModel
from aegis_replication.simulation.checkers.model import KeyValueModel, SessionModel
from aegis_replication.simulation.own_disk import KeyValueInDataDirectory, KeyValueOnDisk
from aegis_replication.simulation.workload import Ask, Client, KeyValueWorkload
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.base import Machine
from aegis_replication.state_machine.durable_sessions import DurableSessionMachine
from aegis_replication.state_machine.sessions import SessionMachine

ACCOUNTS: Final = tuple(b"account/%d" % number for number in range(4))
OPENING_BALANCE: Final = 100

View = dict[bytes, tuple[int, int]]
"""A transaction's read set: the balance and version of each account. Version 0 means that the account is absent."""


class KeyValueSubject:
    """The key-value machine, in memory or on a disk of its own."""

    def __init__(self, *, keeps_its_state: bool = False, is_bank: bool = False, is_per_replica: bool = False) -> None:
        self._has_own_storage, self._is_bank, self._is_per_replica = keeps_its_state, is_bank, is_per_replica

    def make_machine(self, sessions_max: int, idle_ms: int) -> Machine:
        if self._has_own_storage:
            own = KeyValueInDataDirectory() if self._is_per_replica else KeyValueOnDisk()
            machine = DurableSessionMachine(own, sessions_max=sessions_max, idle_ms=idle_ms)
            machine.measure_files = (lambda: 0) if self._is_per_replica else None
            return machine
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
    `simulated_request(random)` that returns one, made with `call(Inventory.reserve, "teapot", 1)`. `on_run` is called
    with each command that a leader has run.
    """

    def __init__(self, machine: type[StateMachine], on_run: Callable[[Any], None] = lambda command: None) -> None:
        self._machine_class, self._on_run = machine, on_run
        self._runs: dict[int, Run] = {}
        self.draw_request = self._make_request_generator()

    def make_runner(self, model: StateMachine | None = None) -> RecordingRunner:
        """Return a runner of the class. All runners of this subject record their runs in one place."""
        return RecordingRunner(self._machine_class if model is None else model, self._runs, self._on_run)

    def make_machine(self, sessions_max: int, idle_ms: int) -> Machine:
        return SessionMachine(
            UserMachine(self._machine_class(), self.make_runner), sessions_max=sessions_max, idle_ms=idle_ms
        )

    def make_model(self, sessions_max: int, idle_ms: int) -> SessionModel:
        return UserModel(self.make_runner(), sessions_max, idle_ms)

    def make_workload(self, groups: Sequence[GroupId], skew: float, is_uniform: bool) -> Workload:
        return UserWorkload(groups, skew, self.draw_request)

    def _make_request_generator(self) -> Callable[[Random], tuple[Any, bool]]:
        """Return a function that draws a request and reports whether it is a query."""
        self.make_runner()  # raises early if the class is invalid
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


class BankAsk(Ask, frozen=True):
    """One request of a transaction. It is checked by the sum of all accounts, not by a per-key history."""

    client: int = 0
    audited: int | None = None  # of a commit: the sum that its transaction read


class BankWorkload:
    """Generates optimistic transactions as the client does: reads, then one batch conditional on those reads."""

    def __init__(self, groups: Sequence[GroupId]) -> None:
        self._groups = list(groups)
        self._reads_by_client: dict[int, View] = {}  # of each client's transaction

    def choose(self, client: Client, random: Random) -> Ask:
        """Return the next request of the client's transaction: a read or the commit."""
        group = self._groups[client.index % len(self._groups)]
        view = self._reads_by_client.setdefault(client.index, {})
        missing = [account for account in ACCOUNTS if account not in view]
        if missing:
            read = commands.GetMany(ACCOUNTS) if random.random() < 0.5 else commands.Get(missing[0])
            return BankAsk(group, read, (), is_query=True, client=client.index)
        self._reads_by_client[client.index] = {}
        if not all(version for _, version in view.values()):
            return self._make_commit_request(client, group, view, dict.fromkeys(ACCOUNTS, OPENING_BALANCE))
        if random.random() < 0.4:
            return self._make_commit_request(
                client, group, view, {}, audited=sum(balance for balance, _ in view.values())
            )
        payer, payee = random.sample(ACCOUNTS, 2)
        amount = random.randint(0, view[payer][0])
        checked = {payer: view[payer], payee: view[payee]}
        written = {payer: view[payer][0] - amount, payee: view[payee][0] + amount}
        return self._make_commit_request(client, group, checked, written)

    def _make_commit_request(
        self, client: Client, group: GroupId, read: View, written: dict[bytes, int], *, audited: int | None = None
    ) -> Ask:
        puts = [commands.Put(account, b"%d" % balance) for account, balance in written.items()]
        conditions = [commands.Condition(account, expect_version=version) for account, (_, version) in read.items()]
        return BankAsk(group, commands.batch(puts, conditions), (), client=client.index, audited=audited)

    def learn(self, asked: Ask, result: Any) -> None:
        """Record what was read. Raises InvariantBroken if an atomic read or a committed audit has the wrong sum."""
        assert isinstance(asked, BankAsk), "a request that no bank made"
        if isinstance(asked.body, commands.Batch):
            if result[0] and asked.audited is not None:
                _check_total(asked.audited, "a committed transaction")
            return
        is_whole = isinstance(asked.body, commands.GetMany)
        found = zip(ACCOUNTS, result, strict=True) if is_whole else [(asked.body.key, result)]
        seen = {account: (0, 0) if item is None else (int(item[0]), item[1]) for account, item in found}
        if is_whole and any(version for _, version in seen.values()):
            _check_total(sum(balance for balance, _ in seen.values()), "one moment")
        self._reads_by_client.setdefault(asked.client, {}).update(seen)

    def read_all(self) -> list[Ask]:
        """Return a read request for each account."""
        return [Ask(group, commands.Get(account), (), is_query=True) for group in self._groups for account in ACCOUNTS]


def _check_total(total: int, what: str) -> None:
    if total != OPENING_BALANCE * len(ACCOUNTS):
        raise InvariantBroken("no money is lost", f"{what} shows {total} in {len(ACCOUNTS)} accounts")


Workload: TypeAlias = KeyValueWorkload | BankWorkload | UserWorkload
"""The source of the clients' requests: `choose` draws one, `learn` records its result, and `read_all` ends a run."""

Subject: TypeAlias = KeyValueSubject | UserSubject
"""A state machine under test. It makes each replica's machine, the reference model of a group, and the workload."""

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
    if isinstance(type_, msgspec.inspect.CustomType):
        raise KeyError(getattr(type_.cls, "__name__", str(type_.cls)))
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
}
