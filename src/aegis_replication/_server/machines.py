"""Making a node's state machine from the argument `state_machine`, and the directory of a `PerReplica` machine."""

import inspect
import os
import shutil
import tempfile
import weakref
from pathlib import Path
from typing import Any, TypeAlias

from aegis_replication._base.ids import GroupId
from aegis_replication._classes.api import StateMachine
from aegis_replication._classes.machine import machine_for
from aegis_replication.config.per_replica import PerReplica, ReplicaInfo
from aegis_replication.errors import ConfigError, InvalidArgument
from aegis_replication.state_machine.base import CommandMachine, DurableCommandMachine, Machine, contract_of
from aegis_replication.state_machine.durable_sessions import DurableSessionMachine
from aegis_replication.storage.base import Storage
from aegis_replication.storage.directory import MACHINES_NAME, DirectoryStorage, storage_errors

MachineLike: TypeAlias = Any
"""None for keys and values, a StateMachine class, a PerReplica, a function, or what else `machine_for` takes."""

_temporary_roots: "weakref.WeakKeyDictionary[Storage, Path]" = weakref.WeakKeyDictionary()


def make_machine(given: MachineLike) -> Machine:
    """Return the machine for one start, made from a class, a function or an instance. Raises InvalidArgument."""
    is_class = isinstance(given, type)
    is_instance = not is_class and contract_of(given) in (CommandMachine, DurableCommandMachine)
    if not callable(given) or is_instance or (is_class and issubclass(given, StateMachine)):
        return machine_for(given)
    if not _accepts(given):
        raise InvalidArgument(
            f"state_machine: {_name_of(given)} needs arguments: give a function without any, or "
            "PerReplica(factory) if it takes the replica"
        )
    return machine_for(given())


def make_replica_machine(given: PerReplica, storage: Storage, group: GroupId) -> Machine:
    """Return the machine of a replica in the open `storage`, after creating its directory. Raises InvalidArgument."""
    name = _name_of(given.factory)
    if not _accepts(given.factory, None):
        raise InvalidArgument(f"state_machine: {name} must take one argument, the replica, which has its `directory`")
    directory = _root_of(storage) / str(group)
    with storage_errors(str(directory)):
        directory.mkdir(parents=True, exist_ok=True)
    made = given.factory(ReplicaInfo(directory, storage.identity.node))
    if made is None:
        raise InvalidArgument(f"state_machine: {name} returned None: return the machine")
    machine = machine_for(made)
    if isinstance(machine, DurableSessionMachine):
        machine.takes_checkpoints = True  # its files can't be separated from the log
    return machine


def require_no_machine_files(storage: Storage) -> None:
    """Raise ConfigError if `storage` holds the files of a PerReplica machine, whose log no other machine may apply."""
    if isinstance(storage, DirectoryStorage) and any(Path(storage.path, MACHINES_NAME).glob("*/*")):
        raise ConfigError(
            f"{storage.path} holds the files of a state machine in {MACHINES_NAME}/: start the node with "
            "--state-machine, or with state_machine=PerReplica(...). If they stem from a start with such a machine by "
            "mistake, delete them"
        )


def _root_of(storage: Storage) -> Path:
    """Return the directory for the machines of `storage`. Without a data directory, it lasts as long as `storage`."""
    if isinstance(storage, DirectoryStorage):
        return Path(storage.path, MACHINES_NAME)
    if storage not in _temporary_roots:
        root = _temporary_roots[storage] = Path(tempfile.mkdtemp(prefix="aegis-machines-"))
        weakref.finalize(storage, _remove_temporary, root, os.getpid())
    return _temporary_roots[storage]


def _remove_temporary(root: Path, process: int) -> None:
    """Remove a temporary directory, unless this is a forked child of the process that uses it."""
    if os.getpid() == process:
        shutil.rmtree(root, ignore_errors=True)


def _accepts(function: Any, *arguments: object) -> bool:
    """Return whether `function` can be called with `arguments`, as far as its signature is known."""
    try:
        inspect.signature(function, follow_wrapped=False).bind(*arguments)
    except TypeError:
        return False
    except ValueError:
        pass
    return True


def _name_of(function: object) -> str:
    """Return the name of a function or class, for errors."""
    return str(getattr(function, "__qualname__", function))
