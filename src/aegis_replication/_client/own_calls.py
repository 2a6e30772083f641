"""The requests with which a client or a RaftNode reaches a program's own machine."""

from typing import Any

import msgspec

from aegis_replication._base.interruptions import raise_unless_own
from aegis_replication.errors import UNDECODABLE, InvalidArgument, UnreadableResult
from aegis_replication.state_machine.commands import encode_query
from aegis_replication.state_machine.message import OwnCall


def own_call(asked: msgspec.Struct, *args: object, **kwargs: object) -> OwnCall:
    """Return a command or query in its envelope. Raises InvalidArgument if it can't be encoded, or has arguments."""
    name = type(asked).__name__
    if args or kwargs:
        raise InvalidArgument(f"{name} takes no extra arguments: pass them to its constructor")
    try:
        return OwnCall(msgspec.Raw(encode_query(asked)))
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise_unless_own(error, encode_query, asked)
        raise InvalidArgument(f"{name}: {error}") from None


def own_result(asked: msgspec.Struct, body: bytes | msgspec.Raw, *, is_command: bool) -> Any:
    """Return the result of `asked`, decoded without a type. Raises UnreadableResult if that is impossible."""
    try:
        return msgspec.msgpack.decode(body)
    except UNDECODABLE as error:  # such as a dict whose keys are structs
        raise_unless_own(error, msgspec.msgpack.decode, body)
        cure = "Let the machine return plain values"
        raise UnreadableResult(type(asked).__name__, str(error), is_applied=is_command, cure=cure) from None
