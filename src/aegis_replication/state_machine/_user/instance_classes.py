"""The check of a node's list of classes, and their installation in a key-value machine."""

from collections.abc import Iterable
from typing import Final, TypeAlias, TypeVar

from aegis_replication.errors import ConfigError
from aegis_replication.state_machine._user.api import StateMachine
from aegis_replication.state_machine._user.replaying import ReplayingRunner
from aegis_replication.state_machine.base import Machine
from aegis_replication.state_machine.key_value import key_value_of

CLASSES_MAX: Final = 64
NAME_BYTES_MAX: Final = 1_200
"""The limits on a node's classes and on the total size of their names, which must fit into a handshake."""

Classes: TypeAlias = tuple[type[StateMachine], ...]
M = TypeVar("M", bound=Machine)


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
        ReplayingRunner(cls)
    return tuple(by_name.values())


def with_classes(machine: M, classes: Iterable[type[StateMachine]]) -> M:
    """Make a new key-value machine run exactly these classes, and return it. Other machines are left unchanged.

    Raises InvalidArgument if a class can't be replicated.
    """
    if (key_value := key_value_of(machine)) is not None:
        key_value.instances.classes = {cls.__name__: ReplayingRunner(cls) for cls in classes}
        key_value.instances.requires_classes = True
    return machine


def runners_of(machine: Machine) -> list[ReplayingRunner]:
    """Return the runners that `with_classes` has given to `machine`, ordered by class name."""
    key_value = key_value_of(machine)
    classes = {} if key_value is None else key_value.instances.classes
    return [runner for _, runner in sorted(classes.items()) if isinstance(runner, ReplayingRunner)]


def classes_of(machine: Machine) -> Classes:
    """Return the classes that `with_classes` has given to `machine`."""
    return tuple(runner.cls for runner in runners_of(machine))
