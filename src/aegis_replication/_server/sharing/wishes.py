"""What a process needs of a shared directory's node, and when a running node must make way for that."""

import os
import sys
import time
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from aegis_replication.errors import ConfigError

_PACKAGE: Final = os.path.dirname(os.path.dirname(os.path.dirname(os.path.realpath(__file__))))

_SHARED_SETTINGS: Final = frozenset(
    (
        *("cluster.node_id", "cluster.name", "node.host", "node.zone", "sharding", "storage.store"),
        *("replication.consistency_level", "limits.value_bytes"),
    )
)


class Wishes(msgspec.Struct, frozen=True):
    """The arguments of one `open`. Nodes of other releases read it too, so every field has a default."""

    settings: dict[str, Any] = {}  # by their keys in a configuration
    raft: dict[str, Any] = {}
    machines: tuple[str, ...] = ()  # each as "module:Class"
    state_machine: str = ""
    code: tuple[str, ...] = ()  # the paths of this package and of the classes' modules
    opened_ns: int = 0  # 0: any running node will do

    @property
    def has_classes(self) -> bool:
        """Whether the node must import any of the program's code."""
        return bool(self.machines or self.state_machine)

    def replaces(self, running: "Wishes", is_outdated: bool) -> bool:
        """Return whether a node that was started for `running` must stop, because it can't serve these wishes.

        The node `is_outdated` if the files of its code have changed. While old and new programs overlap, the one that
        was opened last decides, so they don't take turns.
        """
        own, theirs, is_newer = self._needs(), running._needs(), self.opened_ns > running.opened_ns
        if not own <= theirs:
            return is_newer or theirs < own
        # A node that lacked the classes of the other processes would be of no use to them.
        is_able = self.has_classes or not running.has_classes
        return is_newer and is_able and (is_outdated or not {*self.code} <= {*running.code})

    def _needs(self) -> set[bytes]:
        """Return the settings and classes in a comparable form."""
        given = [*self.settings.items(), *self.raft.items(), *self.machines, *filter(None, [self.state_machine])]
        return {msgspec.json.encode(each, order="sorted") for each in given}


def wishes_of(
    arguments: Mapping[str, Any], raft: Mapping[str, Any], machines: Iterable[type], state_machine: object
) -> Wishes:
    """Return the wishes for the valid arguments of `open`. Raises ConfigError for those that can't be shared."""
    given = {key: value for key, value in arguments.items() if value not in (None, "", (), False)}
    if others := sorted(key.rpartition(".")[2] for key in given.keys() - _SHARED_SETTINGS - {"node.data"}):
        raise not_shared_error(others[0])
    classes = [*machines, *filter(None, [state_machine])]
    names = [*map(_importable_name, classes)]
    files = {os.path.realpath(sys.modules[each.__module__].__file__ or "") for each in classes}
    return Wishes(
        msgspec.to_builtins({key: given[key] for key in given.keys() & _SHARED_SETTINGS}),
        msgspec.to_builtins(dict(raft)),
        tuple(names[:-1] if state_machine else names),
        names[-1] if state_machine else "",
        (_PACKAGE, *sorted(files)),
        time.time_ns(),
    )


def not_shared_error(argument: str) -> ConfigError:
    """Return the error for an argument of `open` that a shared directory doesn't take."""
    return ConfigError(
        f"{argument} can't be combined with shared=True, which runs a single node without ports: omit one of them. To "
        "serve other machines, run the directory with `aegis node start`, and use connect()"
    )


def _importable_name(cls: Any) -> str:
    """Return "module:Class" for a class that another process can import. Raises ConfigError for any other."""
    module, name = sys.modules.get(getattr(cls, "__module__", "")), getattr(cls, "__qualname__", "")
    is_script = module is None or module.__name__ in ("__main__", "__mp_main__") or not hasattr(module, "__file__")
    if is_script or not isinstance(cls, type) or getattr(module, name, None) is not cls:
        raise ConfigError(
            f"with shared=True, the node runs in a process of its own, which can't import {cls!r:.100}: define the "
            "class at the top level of a module other than the main script"
        )
    return f"{cls.__module__}:{name}"
