"""Tests of the batches in which a node answers status requests."""

import asyncio

import msgspec

from aegis_replication._core.protocol import wire
from aegis_replication._server.node.status_requests import BATCH_REPLIES, StatusRequests

RESTRICTED = 2  # the connection of a user who may not read all keys


class Clients:
    def __init__(self, connections):
        self.answered, self.replies, self.reports = [], {}, 0
        self.requests = StatusRequests([self], self.report, lambda connection: connection != RESTRICTED)
        for number, connection in enumerate(connections):
            self.requests.add(connection, number, b"")

    def report(self, **options):
        self.reports += 1
        return options

    def reply(self, connection, packet):
        self.answered.append(connection)
        self.replies[connection] = msgspec.msgpack.decode(wire.decode_reply(packet[4:])[2])


async def test_lone_requests_are_answered_at_once():
    clients = Clients([0])
    await asyncio.sleep(0)

    clients.requests.add(1, 1, b"")

    assert clients.answered == [0, 1]


async def test_each_iteration_answers_one_batch_from_one_report():
    clients, counts = Clients(range(10, 210)), []

    for _ in range(3):
        counts.append((len(clients.answered), clients.reports))
        await asyncio.sleep(0)

    assert counts == [(1, 1), (1 + BATCH_REPLIES, 2), (200, 3)]


async def test_batch_is_redacted_only_for_the_restricted_user():
    clients = Clients(range(4))

    await asyncio.sleep(0)

    assert [connection for connection, reply in clients.replies.items() if reply["redact"]] == [RESTRICTED]


async def test_connections_take_turns():
    clients = Clients([0, 0, 0, 1])

    await asyncio.sleep(0)

    assert clients.answered == [0, 0, 1, 0]


async def test_requests_of_an_ended_connection_are_dropped():
    clients = Clients(range(3))

    clients.requests.forget(1)
    await asyncio.sleep(0)

    assert clients.answered == [0, 2]
