"""The typed commands and queries of a storage engine, which `storage_engine` exports."""

from functools import lru_cache
from typing import Any, Generic, TypeVar, get_args, get_origin

import msgspec

from aegis_replication._base.typed_decoders import prepare_field_names
from aegis_replication.errors import InvalidArgument

R = TypeVar("R")


class Command(msgspec.Struct, Generic[R], frozen=True, array_like=True, forbid_unknown_fields=True, tag=True):
    """The base of a request that changes an engine's state. `db.call` sends it, and returns an `R`.

        class Deposit(Command[Decimal], tag=1):
            account: str
            amount: Decimal

    It is a frozen `msgspec.Struct`. The log stores its tag, by default the name of the class, and its fields by
    position. So never change a tag, and add fields only at the end, with defaults.
    """


class Query(msgspec.Struct, Generic[R], frozen=True, array_like=True, forbid_unknown_fields=True, tag=True):
    """The base of a request that reads an engine's state. `db.query` sends it, and returns an `R`.

    It is declared like a `Command`, and needs a tag that no other command or query of the engine has.
    """


@lru_cache(maxsize=1024)
def result_decoder(kind: type) -> msgspec.msgpack.Decoder[Any]:
    """Return the decoder for the results of `kind`, which is untyped unless it declares one. Raises InvalidArgument."""
    result = _result_type(kind)
    prepare_field_names(result)
    try:
        return msgspec.msgpack.Decoder(result)
    except (TypeError, NameError) as error:
        raise InvalidArgument(f"{kind.__name__}: declare a result type that msgspec supports: {error}") from None


def _result_type(kind: type) -> Any:
    """Return the argument that `kind` gives to Command or Query, also through generic bases; else Any."""
    if kind in (Command, Query):
        return R
    for base in vars(kind).get("__orig_bases__", kind.__bases__):
        if issubclass(origin := get_origin(base) or base, Command | Query):
            result, given = _result_type(origin), dict(zip(origin.__parameters__, get_args(base)))
            if isinstance(result, TypeVar):
                return given.get(result, Any)
            if get_origin(result) and (free := getattr(result, "__parameters__", ())):
                return result[tuple(given.get(each, Any) for each in free)]
            return result
    return Any
