"""The assembly of a machine from what a program gives, and the description of its parts.

No other module of this package inspects a machine's type or its wrappers.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Self, TypeVar

import msgspec

from aegis_replication._classes.api import StateMachine
from aegis_replication._classes.machine import UserMachine
from aegis_replication._classes.runner import instantiate
from aegis_replication._core.transactions.engine_participant import EngineParticipant
from aegis_replication._core.transactions.participant import Participant
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.errors import InvalidArgument
from aegis_replication.log import EntryId
from aegis_replication.state_machine._threaded import ThreadedMachine
from aegis_replication.state_machine.base import (
    CommandMachine,
    DurableCommandMachine,
    DurableMachine,
    Machine,
    contract_of,
)
from aegis_replication.state_machine.durable_sessions import DurableSessionMachine
from aegis_replication.state_machine.own import OwnMachine
from aegis_replication.state_machine.sessions import SessionMachine

_Part = TypeVar("_Part")


class MachineParts(msgspec.Struct, frozen=True):  # no gc=False, because a machine's observers refer to its replica
    """The parts of a replica's state machine. A part that it lacks is None."""

    machine: Machine  # the outermost wrapper, which takes the entries and the queries
    sessions: SessionMachine | None
    keys: KeyValueMachine | None
    participant: Participant | None  # `keys`, if they are a shard's, which transactions can lock
    sole_class: UserMachine | None
    own: OwnMachine | None
    engine_participant: EngineParticipant | None  # `own`, if it is a storage engine's
    durable: DurableMachine | None  # `machine`, if it keeps its state in its own storage
    threaded: ThreadedMachine | None  # `sessions`, if only tasks may use the state
    # The optional methods of a durable machine.
    measure_files: Callable[[], int] | None
    restore_at_in_steps: Callable[[Iterable[bytes], EntryId], Iterator[None]] | None

    @classmethod
    def of(cls, machine: Machine) -> Self:
        """Return the parts of `machine`, however deeply they are wrapped."""
        layers = [*_layers(machine)]

        def find(kind: type[_Part]) -> _Part | None:
            """Return the outermost layer of a kind."""
            return next((layer for layer in layers if isinstance(layer, kind)), None)

        return cls(
            machine=machine,
            sessions=find(SessionMachine),
            keys=find(KeyValueMachine),
            participant=find(Participant),
            sole_class=find(UserMachine),
            own=find(OwnMachine),
            engine_participant=find(EngineParticipant),
            durable=machine if isinstance(machine, DurableMachine) else None,
            threaded=find(ThreadedMachine),
            measure_files=getattr(machine, "measure_files", None),
            restore_at_in_steps=getattr(machine, "restore_at_in_steps", None),
        )

    def behind(self, stand_in: Any) -> Self:
        """Return these parts with `stand_in` as the machine that applies, flushes, freezes and restores."""
        return msgspec.structs.replace(
            self, machine=stand_in, durable=stand_in, restore_at_in_steps=stand_in.restore_at_in_steps
        )

    @property
    def store_owner(self) -> KeyValueMachine | None:
        """The part whose rows the node may keep in its disk store."""
        return self.keys if self.durable is None else None


def machine_for(machine: Any = None) -> Machine:
    """Return the Machine that a node replicates, made of what its user gave.

    None makes a key-value store. A StateMachine (or its class), another CommandMachine, or a DurableCommandMachine is
    wrapped with sessions. A whole Machine is returned as it is. Raises InvalidArgument for anything else.
    """
    if isinstance(machine, type) and issubclass(machine, StateMachine):
        machine = instantiate(machine)
    if machine is None:
        return SessionMachine(KeyValueMachine())
    if isinstance(machine, StateMachine):
        return SessionMachine(UserMachine(machine))
    contract = contract_of(machine)
    if contract is DurableCommandMachine:
        return DurableSessionMachine(_guarded(machine))
    if contract is CommandMachine:
        return SessionMachine(_guarded(machine))
    if isinstance(machine, SessionMachine):  # the program has added the sessions itself
        machine.inner = _guarded(machine.inner)
    if contract is Machine:
        whole: Machine = machine
        return whole
    raise InvalidArgument(
        f"{machine!r} is not a state machine: derive from StateMachine, give an object with `handlers`, or omit it for "
        "a key-value store"
    )


def _guarded(machine: Any) -> Any:
    """Return `machine` within an OwnMachine, unless it is one of this package's machines or wraps one."""
    is_ours = any(isinstance(layer, OwnMachine | KeyValueMachine | UserMachine) for layer in _layers(machine))
    return machine if is_ours else OwnMachine(machine)


def _layers(machine: object) -> Iterator[object]:
    """Yield `machine` and the machines that it wraps, from the outside in."""
    while machine is not None:
        yield machine
        machine = getattr(machine, "inner", None)
