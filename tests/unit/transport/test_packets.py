"""What comes on a connection is cut into the same packets wherever a read ends."""

from hypothesis import given
from hypothesis import strategies as st

from aegis_replication._core.protocol.wire import LENGTH
from aegis_replication.transport.packets import PacketBuffer


@given(stream=st.lists(st.binary(min_size=1, max_size=40), max_size=20), data=st.data())
def test_packets_come_out_whole_wherever_reads_end(stream: list[bytes], data: st.DataObject) -> None:
    wire = b"".join(LENGTH.pack(len(packet)) + packet for packet in stream)
    buffer, packets = PacketBuffer(), []

    position = 0
    while position < len(wire):
        size = data.draw(st.integers(1, len(wire) - position))
        packets += buffer.take(wire[position : position + size], 40)
        position += size

    assert packets == stream
    assert buffer.take(b"", 40) == []
