"""Calls that work on CRDT objects of every type. An object's name begins with its type."""

from collections.abc import Awaitable

import aegis_replication as aegis
from aegis_replication._client.objects.handle import ObjectHandle


def kind_of(name: str) -> str:
    return name.partition("/")[0]


def handle_of(db: aegis.Client, name: str, **options: str | None) -> ObjectHandle:
    return db.crdt(name, kind_of(name), **options)


def add_number(handle: ObjectHandle, slot: str, number: int) -> Awaitable[None]:
    """Add a number to an object: as an element, an amount or a value, perhaps under the key `slot`."""
    match kind_of(handle.name):
        case "ORMap":
            return handle.at(slot, "ResettableCounter").increment(number)
        case "Bag":
            return handle.add(slot, number)
        case "GSet" | "TwoPSet" | "ORSet" | "RWSet":
            return handle.add(number)
        case "List":
            return handle.append(number)
        case "Text":
            return handle.append(str(number))
        case "LWWMap":
            return handle.set(slot, number)
        case "LWWRegister" | "MVRegister" | "MaxRegister" | "MinRegister":
            return handle.set(number)
        case "EWFlag" | "DWFlag":
            return handle.enable() if number % 2 else handle.disable()
    return handle.increment(number)
