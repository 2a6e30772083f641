"""The protobuf messages of the gRPC services, each of which has one field.

No generated code reads them, so they can't clash with an application's stubs or with its version of protobuf.
"""

from typing import Final

from aegis_replication.errors import ProtocolError

SERVICE: Final = "aegis.v1.Node"
METHOD: Final = "Exchange"
CHUNK_BYTES: Final = 256 * 1024  # of data in one message, as in one read from a socket
MESSAGE_BYTES: Final = CHUNK_BYTES + 64  # gRPC refuses larger messages

_VARINT, _DELIMITED = 0, 2  # wire types
_FIXED_BYTES_BY_WIRE_TYPE: Final = {1: 8, 5: 4}  # by wire type
_FIELDS_MAX: Final = 16


def encode_field(data: bytes | bytearray) -> bytes:
    """Return the message whose field 1 holds `data`."""
    head, size = bytearray([1 << 3 | _DELIMITED]), len(data)
    while size > 0x7F:
        head.append(size & 0x7F | 0x80)
        size >>= 7
    head.append(size)
    return b"".join((head, data))


def decode_field(message: bytes) -> bytes:
    """Return the bytes or text in field 1 of `message`, and skip other fields. Raises ProtocolError if malformed."""
    data, position = b"", 0
    for _ in range(_FIELDS_MAX):
        if position >= len(message):
            break
        tag, position = _read_varint(message, position)
        wire_type = tag & 7
        if wire_type == _DELIMITED:
            size, position = _read_varint(message, position)
            if tag >> 3 == 1:
                data = message[position : position + size]
            position += size
        elif wire_type == _VARINT:
            _, position = _read_varint(message, position)
        elif wire_type in _FIXED_BYTES_BY_WIRE_TYPE:
            position += _FIXED_BYTES_BY_WIRE_TYPE[wire_type]
        else:
            raise _malformed_error()
    if position != len(message):
        raise _malformed_error()
    return data


def _read_varint(message: bytes, position: int) -> tuple[int, int]:
    """Return the number at `position`, and the position after it. Raises ProtocolError if it has no end."""
    value = 0
    for count, byte in enumerate(message[position : position + 10]):
        value |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return value, position + count + 1
    raise _malformed_error()


def _malformed_error() -> ProtocolError:
    """Return the error for a message that can't be read."""
    return ProtocolError("a gRPC message is not the protobuf that this method takes: see docs/internals/wire.md")
