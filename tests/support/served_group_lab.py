"""Real clients of ShardedGroupLab in virtual time, whose commands and replies a test can hold back."""

import asyncio
from itertools import count
from random import Random

import msgspec
from msgspec.structs import replace

from aegis_replication._client.client import Client
from aegis_replication._core.protocol import wire
from aegis_replication._core.transactions.message_sets import AnyCommand
from aegis_replication._server.node.probes import replica_status
from aegis_replication.errors import Unavailable
from tests.support.fake_nodes import Connection
from tests.support.sharded_group_lab import STEP_MS, ShardedGroupLab
from tests.support.virtual_time import run

_COMMAND = msgspec.msgpack.Decoder(tuple[bytes, int, int, AnyCommand | None])


def story(test, **settings):
    """Run `test(cluster, db)` on three nodes with the shards 2, 3 and 4; by range, with shard 2 alone."""

    async def main():
        cluster = ServedGroupLab(**settings)
        async with asyncio.TaskGroup() as group:
            clock = group.create_task(cluster.keep_time())
            await test(cluster, cluster.client())
            for db in cluster.clients:
                await db.close()
            clock.cancel()

    def run_story() -> None:  # pytest can't mark a lambda
        run(main())

    return run_story


class ServedGroupLab(ShardedGroupLab):
    """GroupLab that clients can dial. The keys `a`, `b` and `c` are in the shards 2, 3 and 4."""

    def __init__(self, **settings):
        self._callers = {}
        super().__init__(shards=3, **settings)
        if self.sharding.strategy == "hash":
            self.a, self.b, self.c = map(self.key_in, (2, 3, 4))
        self.clients, self.commands = [], []
        self.delays = ()  # the types of commands that don't arrive until `deliver`
        self.delayed = []
        self.mutes = ()  # the types of commands whose replies are lost
        self.statuses = []  # of all replies to clients

    def key_in(self, shard, prefix=b"k"):
        return next(key for n in count() if self.shard_of(key := prefix + b"%d" % n) == shard)

    def replica(self, shard):
        return self.cores[self.leader(shard)].replicas[shard]

    def client(self):
        self.clients.append(Client(self, self.initial_voters, random=Random(0)))
        return self.clients[-1]

    async def dial(self, address, *, timeout, on_replies, on_lost):
        if address not in self.cores:
            raise Unavailable(f"{address} can't be reached")
        connection = Connection(_Port(self, address), on_replies, on_lost)
        connection.node.connections.append(connection)
        features = wire.FEATURES
        connection.hello = replace(connection.hello, is_sharded=True, features=features)
        return connection

    async def keep_time(self):
        while True:
            await asyncio.sleep(STEP_MS / 1000)
            self.pass_time(STEP_MS)

    def deliver(self):
        delayed, self.delayed, self.delays = self.delayed, [], ()
        for connection, request in delayed:
            self.on_request(connection, request)

    def on_request(self, connection, request):
        name, command = connection.node.name, None
        if request.kind == wire.PING:
            connection.answer(request, (wire.OK, None))
            return
        if request.kind == wire.STATUS:
            groups = {str(group): replica_status(each) for group, each in self.cores[name].replicas.items()}
            connection.answer(request, (wire.OK, {"node": name, "groups": groups}))
            return
        if request.kind == wire.COMMAND:
            self.commands.append(command := _COMMAND.decode(request.body[wire.GENERATION.size :])[3])
        if isinstance(command, self.delays):
            self.delayed.append((connection, request))
            return
        number = self.send(name, request.kind, request.group, request.body)
        if not isinstance(command, self.mutes):
            self._callers[number] = connection, request
        asyncio.get_running_loop().call_soon(self.run)

    def run(self):
        super().run()
        for number in [number for number in self.replies if number in self._callers]:
            connection, request = self._callers.pop(number)
            self.statuses.append(self.replies[number][0])
            connection.answer(request, self.replies.pop(number))


class _Port:
    """The node at the far end of one Connection."""

    def __init__(self, cluster, name):
        self.name, self.connections, self.on_request = name, [], cluster.on_request
