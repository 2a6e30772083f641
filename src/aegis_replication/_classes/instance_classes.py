"""The installation of a node's classes in a key-value machine."""

from collections.abc import Iterable

from aegis_replication._classes.api import StateMachine
from aegis_replication._classes.class_lists import CLASSES_MAX as CLASSES_MAX
from aegis_replication._classes.class_lists import NAME_BYTES_MAX as NAME_BYTES_MAX
from aegis_replication._classes.class_lists import Classes as Classes
from aegis_replication._classes.class_lists import check_classes as check_classes
from aegis_replication._classes.runner import ClassRunner
from aegis_replication._keys.machine import key_value_of
from aegis_replication.state_machine.base import Machine


def with_classes[M: Machine](machine: M, classes: Iterable[type[StateMachine]]) -> M:
    """Make a new key-value machine run exactly these classes, and return it. Other machines are left unchanged.

    Raises InvalidArgument if a class can't be replicated.
    """
    if (key_value := key_value_of(machine)) is not None:
        key_value.instances.classes = {cls.__name__: ClassRunner(cls) for cls in classes}
        key_value.instances.old_data.requires_classes = True
    return machine


def runners_of(machine: Machine) -> list[ClassRunner]:
    """Return the runners that `with_classes` has given to `machine`, ordered by class name."""
    key_value = key_value_of(machine)
    classes = {} if key_value is None else key_value.instances.classes
    return [runner for _, runner in sorted(classes.items()) if isinstance(runner, ClassRunner)]


def classes_of(machine: Machine) -> Classes:
    """Return the classes that `with_classes` has given to `machine`."""
    return tuple(runner.cls for runner in runners_of(machine))
