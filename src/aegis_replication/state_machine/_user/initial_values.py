"""Digests of the initial values of users' classes, which must be the same on every node and at every start."""

import dis
import inspect
from types import CodeType
from typing import Any, TypeAlias
from zlib import crc32

import msgspec
import xxhash

from aegis_replication.state_machine._user.api import COMMAND_KIND, MARK, resolve_type_hints
from aegis_replication.state_machine._user.fields import sort_map_items
from aegis_replication.state_machine._user.instance_classes import runners_of
from aegis_replication.state_machine._user.machine import UserMachine
from aegis_replication.state_machine._user.shapes import key_and_value
from aegis_replication.state_machine._user.type_forms import form_of
from aegis_replication.state_machine.base import Machine

InitialValues: TypeAlias = dict[str, tuple[int, int]]
"""The digests of the type and of the initial value of each attribute, by names such as "Cart.token"."""

_decode_items = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def initial_values(machine: Machine) -> InitialValues:
    """Return the digests for all classes that `machine` runs."""
    digests: InitialValues = {}
    for user in _user_machines(machine):
        hints = resolve_type_hints(type(user.machine), user.kind)
        for name, parts in user.initial_parts.items():
            form = msgspec.msgpack.encode(form_of(msgspec.inspect.type_info(hints[name])))
            is_table = key_and_value(hints[name]) is not None  # its parts are lists of items
            values = [item for part in parts for item in _decode_items(part)] if is_table else [b"".join(parts)]
            data = b"".join(sorted(map(sort_map_items, values)))
            digests[f"{user.kind}.{name}"] = crc32(form), xxhash.xxh3_64_intdigest(data)
    return digests


def names_read_by_commands(machine: Machine) -> set[str]:
    """Return names such as "Cart.token" for all that commands read, directly or through other members of their class.

    This inspects the code, so it misses computed names, and functions outside the class.
    """
    found: set[str] = set()
    for user in _user_machines(machine):
        members = [item for cls in type(user.machine).__mro__ for item in vars(cls).items()]
        names = [name for name, member in members if getattr(member, MARK, None) == COMMAND_KIND]
        for name in names:  # grows while it is read
            functions = (inspect.unwrap(getattr(member, "fget", member)) for each, member in members if each == name)
            reads = {read for each in functions for read in _attributes_read_by(getattr(each, "__code__", None))}
            names += reads - {*names}
        found |= {f"{user.kind}.{name}" for name in names}
    return found


def _attributes_read_by(code: Any) -> set[str]:
    """Return the names of the attributes that a code object reads, including its nested functions."""
    if not isinstance(code, CodeType):
        return set()
    loads = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")
    return {each.argval for each in dis.get_instructions(code) if each.opname in loads}.union(
        *map(_attributes_read_by, code.co_consts)
    )


def _user_machines(machine: Machine) -> list[UserMachine]:
    """Return the machines of the users' classes within `machine`."""
    inner = getattr(machine, "inner", None)
    return [inner] if isinstance(inner, UserMachine) else list(runners_of(machine))


def differing_values(one: InitialValues, other: InitialValues) -> list[str]:
    """Return the attributes whose initial values differ, among those that both have with the same type."""
    return sorted(name for name in one.keys() & other if one[name][0] == other[name][0] and one[name] != other[name])
