"""The simulated client."""

import msgspec

from aegis_replication._core.protocol import wire
from aegis_replication.simulation import Cluster
from aegis_replication.simulation.cluster import GROUP
from aegis_replication.simulation.workload import Ask
from aegis_replication.state_machine.commands import Put
from aegis_replication.state_machine.sessions import WINDOW


def test_late_reply_to_earlier_attempt_does_not_open_session():
    cluster, numbers = Cluster(1, seed=0), []
    client = cluster.add_client(1, None, timeout_ms=100.0)
    client.send = lambda site, target, packet: numbers.append(wire.REQUEST_HEAD.unpack_from(packet, 4)[2])
    client.ask(Ask(GROUP, Put(b"key", b"value"), ()))
    cluster.wait_until(lambda: len(numbers) == 2, "a second attempt")
    first, second = (wire.encode_reply(number, wire.OK, msgspec.msgpack.encode(WINDOW)) for number in numbers)

    client.receive(first)
    assert not client.sessions[GROUP].is_open

    client.receive(second)
    assert client.sessions[GROUP].is_open
