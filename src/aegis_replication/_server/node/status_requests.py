"""The queue of a node's status requests.

While there is no leader, each waiting client asks all nodes several times a second. A report for each of thousands of
clients would delay the votes of the election that they wait for.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from aegis_replication._base.ids import ConnectionNumber
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.status import StatusReport
from aegis_replication._server.node.client_ports import reply_all
from aegis_replication.transport.base import ClientPort

BATCH_REPLIES: Final = 128  # in one iteration of the event loop


class StatusRequests:
    """Answers a lone request at once, and further ones in batches that share a report. Connections take turns.

    `report` is `Node.status_report`. The ports' limits on connections and unanswered requests bound the queue.
    """

    def __init__(
        self,
        client_ports: Sequence[ClientPort],
        report: Callable[..., StatusReport],
        may_read_all: Callable[[ConnectionNumber], bool],
    ) -> None:
        self._client_ports, self._report, self._may_read_all = client_ports, report, may_read_all
        self._waiting: OrderedDict[ConnectionNumber, deque[tuple[int, bytes]]] = OrderedDict()  # numbers and bodies
        self._next_batch: asyncio.Handle | None = None

    def add(self, connection: ConnectionNumber, number: int, body: bytes) -> None:
        """Answer or queue a request."""
        self._waiting.setdefault(connection, deque()).append((number, body))
        if not self._is_busy():
            self._answer_batch()

    def forget(self, connection: ConnectionNumber) -> None:
        """Drop the requests of a connection that has ended."""
        self._waiting.pop(connection, None)

    def clear(self) -> None:
        """Drop all requests, because the ports have closed."""
        self._waiting.clear()

    def _is_busy(self) -> bool:
        """Return whether requests were answered within the last iteration of the event loop."""
        return self._next_batch is not None

    def _answer_batch(self) -> None:
        """Answer up to BATCH_REPLIES requests. No report is kept, so none is older than its request."""
        self._next_batch = asyncio.get_running_loop().call_soon(self._answer_batch) if self._waiting else None
        reports: dict[tuple[bool, bool], bytes] = {}
        for _ in range(BATCH_REPLIES):
            if not self._waiting:
                return
            connection, requests = self._waiting.popitem(last=False)
            number, body = requests.popleft()
            if requests:
                self._waiting[connection] = requests
            with_activity = body in (wire.WITH_ACTIVITY, wire.REDACTED_WITH_ACTIVITY)
            redact = body == wire.REDACTED_WITH_ACTIVITY or not self._may_read_all(connection)
            if (form := (with_activity, redact)) not in reports:
                reports[form] = msgspec.msgpack.encode(self._report(with_activity=with_activity, redact=redact))
            reply_all(self._client_ports, [(connection, wire.encode_reply(number, wire.OK, reports[form]))])
