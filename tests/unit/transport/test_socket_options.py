"""The options that `tune_socket` sets on a connection."""

import socket
from types import SimpleNamespace

import pytest

from aegis_replication.transport import sockets

TCP_NOTSENT_LOWAT = 25  # in linux/tcp.h


@pytest.mark.linux
def test_unsent_bytes_are_limited_even_if_python_does_not_name_the_option(monkeypatch):
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)
    monkeypatch.setattr(sockets, "close_transport_on_fork", lambda transport: None)

    with socket.socket() as connection:
        sockets.tune_socket(SimpleNamespace(get_extra_info=lambda name: connection), dead_seconds=10)

        assert connection.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT) == 256 * 1024
