"""The assembly of a machine from what a program gives, and the choice of a replica's services for it."""

from typing import Any

from aegis_replication._classes.api import StateMachine
from aegis_replication._classes.computed_defaults import refuse_unlogged_defaults
from aegis_replication._classes.machine import UserMachine
from aegis_replication._classes.runner import instantiate
from aegis_replication._core.classes.services import SoleClassServices
from aegis_replication._core.engines.own_services import OwnServices
from aegis_replication._core.engines.services import EngineServices
from aegis_replication._core.keys.services import KeyServices
from aegis_replication._core.replica.machine_parts import find_part
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication._core.services.common import CommonServices
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.errors import InvalidArgument
from aegis_replication.state_machine.base import CommandMachine, DurableCommandMachine, Machine, contract_of
from aegis_replication.state_machine.durable_sessions import DurableSessionMachine
from aegis_replication.state_machine.own import OwnMachine
from aegis_replication.state_machine.sessions import SessionMachine


def services_for(replica: Replica, limits: ReplicaLimits) -> CommonServices:
    """Return the services for the machine of a new replica."""
    parts = replica.commands.parts
    if (keys := find_part(replica.machine, KeyValueMachine)) is not None:
        return KeyServices(replica, limits, keys)
    if (sole_class := find_part(replica.machine, UserMachine)) is not None:
        return SoleClassServices(replica, limits, sole_class)
    if parts.own is not None:
        return (OwnServices if parts.threaded is None else EngineServices)(replica, limits, parts.own)
    assert parts.threaded is None, f"the threaded machine of group {replica.group} isn't wrapped in an OwnMachine"
    return CommonServices(replica, limits)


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
    is_ours = any(find_part(machine, kind) is not None for kind in (OwnMachine, KeyValueMachine, UserMachine))
    if is_ours:
        return machine
    own = OwnMachine(machine)
    for kind in own.command_types:
        refuse_unlogged_defaults(kind)
    return own
