"""Tests of PacketBuffer, which splits a byte stream into packets."""

from hypothesis import given
from hypothesis import strategies as st

from aegis_replication._core.protocol.wire import LENGTH
from aegis_replication.transport.packets import PacketBuffer


@given(stream=st.lists(st.binary(min_size=1, max_size=40), max_size=20), data=st.data())
def test_packet_framing_is_independent_of_read_boundaries(stream: list[bytes], data: st.DataObject) -> None:
    wire = b"".join(LENGTH.pack(len(packet)) + packet for packet in stream)
    buffer, packets = PacketBuffer(), []

    position = 0
    while position < len(wire):
        size = data.draw(st.integers(1, len(wire) - position))
        packets += buffer.take(wire[position : position + size], 40)
        position += size

    assert packets == stream
    assert buffer.take(b"", 40) == []
