"""Digests of the initial values of users' classes, which must be the same on every node and at every start."""

from typing import TypeAlias
from zlib import crc32

import msgspec
import xxhash

from aegis_replication.state_machine._user.api import resolve_type_hints
from aegis_replication.state_machine._user.fields import sort_map_items
from aegis_replication.state_machine._user.instance_classes import runners_of
from aegis_replication.state_machine._user.machine import UserMachine
from aegis_replication.state_machine._user.shapes import encoding_mark, key_and_value
from aegis_replication.state_machine._user.type_forms import form_of
from aegis_replication.state_machine.base import Machine, wrapped_by

InitialValues: TypeAlias = dict[str, tuple[int, int]]
"""The digests of the type and of the initial value of each attribute, by names such as "Cart.token"."""

_decode_items = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def initial_values(machine: Machine) -> InitialValues:
    """Return the digests for all classes that `machine` runs."""
    digests: InitialValues = {}
    for user in user_machines(machine):
        hints = resolve_type_hints(type(user.machine), user.kind)
        for name, parts in user.initial_parts.items():
            form = msgspec.msgpack.encode(form_of(msgspec.inspect.type_info(hints[name]))) + encoding_mark(hints[name])
            is_table = key_and_value(hints[name]) is not None  # its parts are lists of items
            values = [item for part in parts for item in _decode_items(part)] if is_table else [b"".join(parts)]
            data = b"".join(sorted(map(sort_map_items, values)))
            digests[f"{user.kind}.{name}"] = crc32(form), xxhash.xxh3_64_intdigest(data)
    return digests


def digest_state_types(machine: Machine) -> int:
    """Return a digest of the names and types of the attributes of all classes that `machine` runs."""
    return crc32(msgspec.msgpack.encode([(name, form) for name, (form, _) in initial_values(machine).items()]))


def user_machines(machine: Machine) -> list[UserMachine]:
    """Return the machines of the users' classes within `machine`."""
    inner = wrapped_by(machine)
    return [inner] if isinstance(inner, UserMachine) else list(runners_of(machine))


def differing_values(one: InitialValues, other: InitialValues) -> list[str]:
    """Return the attributes whose initial values differ, among those that both have with the same type."""
    return sorted(name for name in one.keys() & other if one[name][0] == other[name][0] and one[name] != other[name])
