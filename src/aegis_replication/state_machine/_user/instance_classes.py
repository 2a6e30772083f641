"""Users' classes as the key-value machine runs them, and the check of a node's list of classes."""

from collections.abc import Collection, Iterable
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar, Union

import msgspec

from aegis_replication.errors import UNDECODABLE, ConfigError, IncompatibleVersion
from aegis_replication.state_machine._instances.classes import EncodedParts, Instance
from aegis_replication.state_machine._user.api import StateMachine
from aegis_replication.state_machine._user.journal import IS_OTHER_THREAD, TrackedDict
from aegis_replication.state_machine._user.machine import PIECE_BYTES, UserMachine, instantiate
from aegis_replication.state_machine._user.shapes import DefaultFillingCodec
from aegis_replication.state_machine.base import Machine, UnconfirmedFailure
from aegis_replication.state_machine.key_value import key_value_of

CLASSES_MAX: Final = 64
NAME_BYTES_MAX: Final = 1_200
"""The limits on a node's classes and on the total size of their names, which must fit into a handshake."""

_CURE: Final = "run the version that wrote it, or a newer one"
_encode = msgspec.msgpack.Encoder().encode
_decode_row = msgspec.msgpack.Decoder(tuple[int, dict[str, bytes]]).decode  # clock_ms, encoded attributes

Classes: TypeAlias = tuple[type[StateMachine], ...]
M = TypeVar("M", bound=Machine)


class ClassRunner(UserMachine):
    """The InstanceClass for a user's class. One object of the class runs all calls, with each instance's values."""

    _compares_with_defaults = False  # its codec has filled them in

    def __init__(self, cls: type[StateMachine]) -> None:
        super().__init__(instantiate(cls), DefaultFillingCodec)
        commands: Any = Union[(*self.handlers,)]
        self._decode_command = msgspec.msgpack.Decoder(commands).decode
        self._row_codecs = [(name, *each.row_codec(self._journal)) for name, each in self._attributes.items()]
        self._initial_row = self.encode_row(Instance(0, self.machine.__dict__))
        self._initial_encoded_values = _decode_row(self._initial_row)[1]

    @property
    def attribute_names(self) -> Collection[str]:
        """The names of the attributes that make up the state."""
        return self._attributes.keys()

    def create(self) -> Instance:
        """Return an instance in the initial state."""
        return self.decode_row(self._initial_row)

    def run_command(self, instance: Instance, index: int, call: bytes) -> Any:
        """Apply an encoded command to `instance`, and return its result or a Failure."""
        try:
            command = self._decode_command(call)
        except UNDECODABLE as error:
            raise IncompatibleVersion(
                f"the log holds a command that this {self.kind} doesn't know ({error}): {_CURE}"
            ) from None
        if self.with_records:
            self.check_logged(command, call)
        result = self._run(instance, index, self.handlers[type(command)], command)
        if type(result) is UnconfirmedFailure:
            return self._run(instance, index, result.confirm, partial(self._decode_command, call))
        return result

    def run_query(self, instance: Instance, index: int, call: bytes) -> Any:
        """Return the result of an encoded query on `instance`, or a Failure."""
        if IS_OTHER_THREAD.get()():
            return self._query_copy(call, {**instance.values, "clock_ms": instance.clock_ms, "index": index})
        return self._run(instance, index, self.query, call)

    def _run(self, instance: Instance, index: int, handler: Any, call: Any) -> Any:
        """Return `handler(call)`, lending the values of `instance` to the object for that time."""
        state, values = self.machine.__dict__, instance.values
        state |= values
        state["clock_ms"], state["index"] = instance.clock_ms, index
        result = handler(call)
        for name in values:
            values[name] = state.pop(name)
        return result

    def encode_row(self, instance: Instance) -> bytes:
        """Return `instance` as the value of a row."""
        encoded = {}
        for name, encode, _ in self._row_codecs:
            encoded[name] = encode(instance.values[name])
        return _encode((instance.clock_ms, encoded))

    def decode_row(self, row: bytes) -> Instance:
        """Return the instance that `encode_row` wrote. Attributes that the row lacks get their initial values."""
        clock_ms, stored = _decode_row(row)
        values = {}
        for name, _, decode in self._row_codecs:
            try:
                values[name] = decode(stored[name] if name in stored else self._initial_encoded_values[name])
            except TypeError as error:
                raise IncompatibleVersion(
                    f"an instance of {self.kind} holds a `{name}` that this class can't read ({error}): {_CURE}"
                ) from None
        return Instance(clock_ms, values)

    def encode_parts(self, instance: Instance, *, omit_initial: bool = False) -> EncodedParts:
        """Return `instance` as of this call, in parts that are built on demand."""
        frozen = [(name, each.freeze(instance.values[name])) for name, each in self._attributes.items()]
        if omit_initial:
            frozen = [(name, self._unless_begun(name, parts)) for name, parts in frozen]
        return ((name, part) for name, parts in frozen for part in parts)

    def normalize_row(self, row: bytes) -> list[Any]:
        """Return the clock of a row's instance, followed by what `encode_parts` returns with `omit_initial`."""
        instance = self.decode_row(row)
        normal: list[Any] = [instance.clock_ms]
        for name, encode, _ in self._row_codecs:
            value = instance.values[name]
            if isinstance(value, TrackedDict) or len(encoded := encode(value)) > PIECE_BYTES:
                normal += [(name, part) for part in self._unless_begun(name, self._attributes[name].freeze(value))]
            elif encoded != self._initial_encoded_values[name]:
                # For a value in one part, this gives the same result as the branch above, at a third of the cost.
                normal.append((name, encoded))
        return normal


def check_classes(machines: object, setting: str = "machines") -> Classes:
    """Return the distinct classes of a setting.

    Raises ConfigError unless a node can run them together, and InvalidArgument if one can't be replicated.
    """
    if isinstance(machines, str | bytes) or not isinstance(machines, Iterable):
        raise ConfigError(f"{setting} = {machines!r}: give a list of classes, such as [Inventory, Account]")
    by_name: dict[str, type[StateMachine]] = {}
    for cls in machines:
        if not (isinstance(cls, type) and issubclass(cls, StateMachine)):
            raise ConfigError(f"{setting}: {cls!r} is not a subclass of StateMachine: give the class itself")
        if (other := by_name.setdefault(cls.__name__, cls)) is not cls:
            raise ConfigError(
                f"{setting}: {other.__module__} and {cls.__module__} both have a class {cls.__name__}, and instances "
                "are stored under the name of their class: rename one"
            )
    if len(by_name) > CLASSES_MAX or len("".join(by_name).encode()) > NAME_BYTES_MAX:
        raise ConfigError(f"{setting}: give at most {CLASSES_MAX} classes, with {NAME_BYTES_MAX:,} bytes of names")
    for cls in by_name.values():
        ClassRunner(cls)
    return tuple(by_name.values())


def with_classes(machine: M, classes: Iterable[type[StateMachine]]) -> M:
    """Make a new key-value machine run exactly these classes, and return it. Other machines are left unchanged.

    Raises InvalidArgument if a class can't be replicated.
    """
    if (key_value := key_value_of(machine)) is not None:
        key_value.instances.classes = {cls.__name__: ClassRunner(cls) for cls in classes}
        key_value.instances.requires_classes = True
    return machine


def runners_of(machine: Machine) -> list[ClassRunner]:
    """Return the runners that `with_classes` has given to `machine`, ordered by class name."""
    key_value = key_value_of(machine)
    classes = {} if key_value is None else key_value.instances.classes
    return [runner for _, runner in sorted(classes.items()) if isinstance(runner, ClassRunner)]


def classes_of(machine: Machine) -> Classes:
    """Return the classes that `with_classes` has given to `machine`."""
    return tuple(type(runner.machine) for runner in runners_of(machine))
