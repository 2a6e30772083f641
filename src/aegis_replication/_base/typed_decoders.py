"""Decoders of msgpack that report malformed bytes with one of the package's errors."""

from collections.abc import Callable
from typing import Any, TypeAlias, TypeVar

import msgspec

from aegis_replication.errors import UNDECODABLE, ProtocolError

_T = TypeVar("_T")
Decoder: TypeAlias = Callable[[bytes | memoryview], _T]


def decoder_of(kind: Any, problem: str, error: type[Exception] = ProtocolError) -> Decoder[Any]:
    """Return a function that decodes a value of type `kind`, or raises `error` with `problem` and the cause."""
    decoder = msgspec.msgpack.Decoder(kind)

    def decode(body: bytes | memoryview) -> Any:
        try:
            return decoder.decode(body)
        except UNDECODABLE as cause:
            raise error(f"{problem}: {cause}") from None

    return decode
