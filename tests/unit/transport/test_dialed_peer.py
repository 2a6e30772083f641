"""Tests of keepalive checks on an outgoing connection whose send buffer is full."""

from unittest.mock import Mock

import pytest

from aegis_replication.transport.keepalive import PEER_SILENCE_MAX
from aegis_replication.transport.tcp_links import DialedPeer


@pytest.mark.parametrize("is_draining", [True, False])
def test_connection_with_full_send_buffer_stays_open_only_while_draining(is_draining):
    link = Mock()
    connection = DialedPeer(link)
    connection.transport = Mock()

    for _ in range(2 * PEER_SILENCE_MAX):
        if is_draining:
            connection.resume_writing()
            connection.pause_writing()
        connection.check_alive(can_write=False)

    assert link.on_lost.called != is_draining
