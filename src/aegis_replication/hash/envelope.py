"""The envelope of encoded placements and partitionings: magic, version, canonical body and checksum."""

import msgspec
import xxhash

from aegis_replication.errors import UNDECODABLE, AegisError, IncompatibleVersion

_CHECKSUM_BYTES = 8
_encoder = msgspec.msgpack.Encoder(order="deterministic")


class Envelope[Body: msgspec.Struct](msgspec.Struct, frozen=True):
    """A codec for one body type that reports all corruption with the exception class `corrupt`."""

    magic: bytes
    version: int
    noun: str  # the name used in error messages: "an encoded <noun>"
    body: type[Body]
    corrupt: type[AegisError]

    def seal(self, body: msgspec.Struct) -> bytes:
        """Encode a body with its header and checksum. The body may lack optional fields at its end."""
        sealed = self.magic + bytes([self.version]) + _encoder.encode(body)
        return sealed + xxhash.xxh3_64_digest(sealed)

    def open(self, encoded: bytes) -> Body:
        """Verify and decode a body. Raises `corrupt`, or IncompatibleVersion for another format version."""
        given: object = encoded
        if not isinstance(given, bytes | bytearray | memoryview):
            raise self.corrupt(f"an encoded {self.noun} is bytes, not {type(given).__name__}")
        encoded = bytes(given)
        if not encoded.startswith(self.magic):
            raise self.corrupt(
                f"these {len(encoded)} bytes don't begin with {self.magic!r}: not an encoded {self.noun}"
            )
        header_bytes = len(self.magic) + 1
        if len(encoded) < header_bytes + _CHECKSUM_BYTES:
            raise self.corrupt(f"an encoded {self.noun} is truncated after {len(encoded)} bytes")
        # Check the version first: a later format may use another checksum.
        if (version := encoded[len(self.magic)]) != self.version:
            raise IncompatibleVersion(
                f"these bytes are a {self.noun} of format version {version}, but this release reads version "
                f"{self.version}: upgrade aegis-replication"
            )
        sealed, check = encoded[:-_CHECKSUM_BYTES], encoded[-_CHECKSUM_BYTES:]
        if xxhash.xxh3_64_digest(sealed) != check:
            raise self.corrupt(f"these {len(encoded)} bytes of a {self.noun} are damaged: checksum mismatch")
        try:
            return msgspec.msgpack.decode(sealed[header_bytes:], type=self.body)
        except UNDECODABLE as error:
            raise self.corrupt(f"these bytes don't hold a {self.noun}: {error}") from error
