"""The check of a node's list of classes."""

from collections.abc import Iterable
from typing import Final, TypeAlias

from aegis_replication._classes.api import StateMachine
from aegis_replication._classes.runner import ClassRunner
from aegis_replication.errors import ConfigError

CLASSES_MAX: Final = 64
NAME_BYTES_MAX: Final = 1_200
"""The limits on a node's classes and on the total size of their names, which must fit into a handshake."""

Classes: TypeAlias = tuple[type[StateMachine], ...]


def check_classes(machines: object, setting: str = "machines") -> Classes:
    """Return the distinct classes of a setting.

    Raises ConfigError unless a node can run them together, and InvalidArgument if one can't be replicated.
    """
    if isinstance(machines, str | bytes) or not isinstance(machines, Iterable):
        raise ConfigError(f"{setting} = {machines!r}: give a list of classes, such as [Inventory, Account]")
    by_name: dict[str, type[StateMachine]] = {}
    for cls in machines:
        if not (isinstance(cls, type) and issubclass(cls, StateMachine)):
            raise ConfigError(
                f"{setting}: {cls!r} is not a subclass of StateMachine: give the class itself. "
                "A StorageEngine belongs in state_machine"
            )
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
