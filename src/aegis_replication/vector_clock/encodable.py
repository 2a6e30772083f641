"""The base class of the clocks and versioned values that can be written as bytes and as JSON."""

from typing import Any, ClassVar, Self

import msgspec

from aegis_replication.errors import UNDECODABLE, UndecodableBytes
from aegis_replication.vector_clock.codec import checked, pack, unpack
from aegis_replication.vector_clock.values import BYTES, JSON, Carrier


class Encodable:
    """Implements both encodings from a subclass's `_to_body` and `_from_body`."""

    __slots__ = ()
    _KIND: ClassVar[str]  # identifies the type in its bytes

    def to_bytes(self) -> bytes:
        """Return the canonical, platform-independent encoding. Raises UnencodableValue if it would not round-trip."""
        return pack(self._KIND, self._to_body(BYTES))

    @classmethod
    def from_bytes(cls, encoded: bytes) -> Self:
        """Decode the result of `to_bytes`. Raises UndecodableBytes, or IncompatibleVersion for a newer format."""
        return unpack(cls._KIND, encoded, lambda body: cls._from_body(body, BYTES))

    def to_json(self) -> str:
        """Return the JSON encoding. Raises UnencodableValue if JSON can't represent a value."""
        return msgspec.json.encode(self._to_body(JSON)).decode()

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Decode the result of `to_json`. Raises UndecodableBytes."""
        try:
            body = msgspec.json.decode(text)
        except (*UNDECODABLE, UnicodeError) as error:
            raise UndecodableBytes(f"not the JSON of a {cls._KIND}: {error}") from None
        return checked(cls._KIND, body, lambda body: cls._from_body(body, JSON))

    def _to_body(self, carrier: Carrier) -> Any:
        """Return the serializable form for the format `carrier`."""
        raise NotImplementedError

    @classmethod
    def _from_body(cls, body: Any, carrier: Carrier) -> Self:
        """Validate the result of `_to_body`, and create an instance from it."""
        raise NotImplementedError
