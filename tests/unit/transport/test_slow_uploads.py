"""Tests of the deadline for a request that arrives slowly."""

from unittest.mock import Mock

import pytest

from aegis_replication._core.protocol.wire import COMMAND, Hello, encode_hello, encode_request
from aegis_replication.transport.accepted_client import AcceptedClient, AcceptingPort, PortLimits

REQUEST = encode_request(COMMAND, 0, 1, bytes(200_000))


class Upload:
    def __init__(self, port, first_bytes=100):
        self.connection, self.sent_bytes = AcceptedClient(port), 0
        self.connection.transport = Mock(**{"get_extra_info.return_value": None})
        self.connection.data_received(encode_hello(Hello("client", 2, 2)))
        self.send(first_bytes, seconds=1)

    def send(self, bytes_per_second, *, seconds):
        for _ in range(seconds):
            if data := REQUEST[self.sent_bytes : self.sent_bytes + bytes_per_second]:
                self.connection.data_received(data)
            self.sent_bytes += len(data)
            self.connection.check_deadlines()

    @property
    def is_cut_off(self):
        return self.connection.transport.abort.called


@pytest.fixture
def port():
    port = AcceptingPort(Hello("client", 2, 2), listen="127.0.0.1:0", limits=PortLimits(large_request_bytes=300_000))
    port.handler, port.on_read, port.report = Mock(), Mock(), Mock()
    return port


@pytest.mark.parametrize(("rate", "arrives"), [(4096, True), (2048, False)])
async def test_upload_needs_4_kib_a_second(port, rate, arrives):
    Upload(port).send(rate, seconds=100)

    assert port.on_read.called == arrives


@pytest.mark.parametrize("seconds", [9, 10])
async def test_upload_ends_after_ten_silent_seconds(port, seconds):
    upload = Upload(port, 190_000)

    upload.send(0, seconds=seconds)

    assert upload.is_cut_off == (seconds == 10)


async def test_bytes_that_a_lower_layer_holds_are_no_silence(port):
    upload = Upload(port, 190_000)

    for _ in range(20):
        upload.connection.on_incomplete_read(5000)
        upload.send(0, seconds=1)

    assert not upload.is_cut_off


async def test_overdue_upload_keeps_no_other_waiting(port):
    Upload(port).send(10_000, seconds=15)

    assert not Upload(port).connection.transport.pause_reading.called


@pytest.mark.parametrize("has_first_ended", [False, True])
async def test_overdue_uploads_share_a_budget(port, has_first_ended):
    Upload(port).send(10_000, seconds=21 if has_first_ended else 15)

    (second := Upload(port)).send(10_000, seconds=15)

    assert second.is_cut_off != has_first_ended
