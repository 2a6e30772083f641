"""Digests of the initial values of users' classes, which must be the same on every node and at every start."""

from typing import TypeAlias
from zlib import crc32

import msgspec
import xxhash

from aegis_replication.state_machine._user.api import hints_of
from aegis_replication.state_machine._user.instance_classes import runners_of
from aegis_replication.state_machine._user.machine import UserMachine
from aegis_replication.state_machine._user.type_forms import form_of
from aegis_replication.state_machine.base import Machine

InitialValues: TypeAlias = dict[str, tuple[int, int]]
"""The digests of the type and of the initial value of each attribute, by names such as "Cart.token"."""


def initial_values(machine: Machine) -> InitialValues:
    """Return the digests for all classes that `machine` runs."""
    inner = getattr(machine, "inner", None)
    digests: InitialValues = {}
    for user in [inner] if isinstance(inner, UserMachine) else runners_of(machine):
        hints = hints_of(type(user.machine), user.kind)
        for name, parts in user.beginning.items():
            form = msgspec.msgpack.encode(form_of(msgspec.inspect.type_info(hints[name])))
            digests[f"{user.kind}.{name}"] = crc32(form), xxhash.xxh3_64_intdigest(b"".join(parts))
    return digests


def differing_values(one: InitialValues, other: InitialValues) -> list[str]:
    """Return the attributes whose initial values differ, among those that both have with the same type."""
    return sorted(name for name in one.keys() & other if one[name][0] == other[name][0] and one[name] != other[name])
