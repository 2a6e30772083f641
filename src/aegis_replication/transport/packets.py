"""The bytes of one TCP connection, cut into the other side's handshake and the packets after it."""

from typing import Final

from aegis_replication._core.protocol.wire import LENGTH, Hello, split_packets
from aegis_replication.errors import LimitExceeded, ProtocolError
from aegis_replication.transport.handshake import take_hello

MALFORMED: Final = (ProtocolError, LimitExceeded)
"""The errors that parsing malformed bytes can raise. They close the connection."""


class PacketBuffer:
    """A buffer of received, unparsed bytes. A packet's length is checked before its bytes are stored."""

    __slots__ = ("_needed_bytes", "partial_packet")

    def __init__(self) -> None:
        self.partial_packet = bytearray()  # the start of a packet that isn't complete yet
        self._needed_bytes = 0  # how long `partial_packet` must be before it can hold a whole packet

    def parse_hello(self, data: bytes) -> Hello | None:
        """Return the handshake that `data` completes; None while there is more to come.

        What came after it stays here: call `take(b"", ...)` for it. Raises ProtocolError for anything else.
        """
        self.partial_packet += data
        return take_hello(self.partial_packet)

    def take(self, data: bytes, limit: int) -> list[bytes]:
        """Return the packets, kind and body, that `data` completes.

        Raises LimitExceeded for a length of 0 or above `limit`.
        """
        rest = self.partial_packet
        if rest:
            if len(rest) >= LENGTH.size and 0 < (missing := self._needed_bytes - len(rest)) <= len(data):
                # Appending all of `data` first would copy a large packet twice more.
                view = memoryview(data)
                completed = b"".join((memoryview(rest)[LENGTH.size :], view[:missing]))
                packets, used = split_packets(view[missing:], limit)
                self._keep(view[missing + used :])
                return [completed, *packets]
            rest += data
            if len(rest) < self._needed_bytes:
                return []
        elif (size := len(data) - LENGTH.size) > 0 and LENGTH.unpack_from(data)[0] == size <= limit:
            return [data[LENGTH.size :]]  # most reads bring exactly one packet
        received = rest or data
        packets, used = split_packets(received, limit)
        if rest or used < len(data):
            self._keep(memoryview(received)[used:])
        return packets

    def _keep(self, start: memoryview) -> None:
        """Store the `start` of the next packet, whose length has been checked if it is complete."""
        self.partial_packet = rest = bytearray(start)
        self._needed_bytes = LENGTH.size + LENGTH.unpack_from(rest)[0] if len(rest) >= LENGTH.size else LENGTH.size
