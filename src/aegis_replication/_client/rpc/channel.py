"""The socket on which a blocking caller asks a node from its own thread.

A signal handler may raise at any point of that thread, and TimeoutError is its most common exception. So a socket
timeout, which raises the same type, can't be used: the socket never blocks, and the wait reports the end of the time by
its result. The system's errors all have an `errno`, and no other OSError is caught.
"""

import ssl
from operator import attrgetter
from typing import Final

from aegis_replication._base.clock import system_time
from aegis_replication._base.forks import close_socket_on_fork
from aegis_replication._base.ids import GroupId
from aegis_replication._base.system.waiting import READABLE, WRITABLE, wait_for_socket
from aegis_replication._client.rpc.blocking import Connect, Connection
from aegis_replication._client.rpc.link import Link
from aegis_replication._client.rpc.tokens import Login
from aegis_replication._core.protocol import wire
from aegis_replication.errors import LimitExceeded, ProtocolError, Unavailable
from aegis_replication.transport.tls import Credentials

_PACKET_BYTES_MAX: Final = wire.Limits().packet_bytes
_READ_BYTES: Final = 1 << 16  # more than a TLS record, so no decrypted byte stays behind where no wait can see it
_NOT_READY: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class SocketChannel:
    """A Channel on a socket. Raises what `Connection` raises, and Unavailable at another node than `link`."""

    def __init__(
        self,
        link: Link,
        login: Login,
        credentials: Credentials | None,
        seconds: float,
        connect: Connect = None,
    ) -> None:
        connection = Connection(link.address, timeout=seconds, tls=credentials, connect=connect)
        self._socket = connection.socket
        self._hello = connection.hello
        self._received = connection.received
        self._login = login
        self._token = ""  # the token that was sent last
        self._request = 0
        self.is_broken = False
        self._socket.setblocking(False)
        close_socket_on_fork(self._socket)
        identity = attrgetter("cluster", "node", "incarnation", "is_sharded")
        if identity(self._hello) != identity(link.connection.hello) or self._hello.origin not in (0, link.cluster_id):
            self.close()
            raise Unavailable(f"{link.address} no longer leads to {link.node}")

    def ask(self, kind: int, group: GroupId, body: bytes, seconds: float) -> tuple[int, bytes] | None:
        """Send a request, and return the status and body of its reply; None if none comes within `seconds`."""
        deadline = system_time() + seconds
        self._request += 1
        packets = wire.encode_request(kind, group, self._request, body)
        if self._token != self._login.token:
            self._token = self._login.token
            packets = self._login.packet_for(self._hello) + packets
        return self._exchange(packets, deadline)

    def poll(self) -> tuple[int, bytes] | None:
        """Return the reply that `ask` has missed; None if it hasn't arrived. This never waits."""
        return self._exchange(b"", system_time())

    def _exchange(self, packets: bytes, deadline: float) -> tuple[int, bytes] | None:
        """Send any `packets`, and return the reply to the last request; None if the time or the connection ends."""
        try:
            if not packets or self._send(packets, deadline):
                return self._reply(deadline)
        except LimitExceeded, ProtocolError:
            pass
        except OSError as error:
            if error.errno is None:
                raise
        self.is_broken = True
        return None

    def _send(self, data: bytes, deadline: float) -> bool:
        """Send `data`, and return whether the socket has taken all of it in time."""
        while True:
            try:
                data = data[self._socket.send(data) :]
            except _NOT_READY:
                pass
            if not data or not wait_for_socket(self._socket, WRITABLE, deadline - system_time()):
                return not data

    def _reply(self, deadline: float) -> tuple[int, bytes] | None:
        """Return the reply to the last request; None if the time or the connection ends first. Skips notices."""
        while wait_for_socket(self._socket, READABLE, deadline - system_time()):
            try:
                data = self._socket.recv(_READ_BYTES)
            except _NOT_READY:  # a part of a TLS record
                continue
            if not data:
                self.is_broken = True
                break
            self._received += data
            packets, used = wire.split_packets(self._received, _PACKET_BYTES_MAX)
            del self._received[:used]
            for packet in packets:
                request, status, reply = wire.decode_reply(packet)
                if request == self._request:
                    return status, reply
        return None

    def close(self) -> None:
        """Close the socket, if it was connected."""
        if hasattr(self, "_socket"):
            self._socket.close()

    __del__ = close  # an interrupted caller may drop the channel
