"""A simulated cluster with CRDT objects, for single calls and for real clients in virtual time."""

import asyncio
from itertools import count
from types import SimpleNamespace

from aegis_replication._client.client import Client
from aegis_replication._core.objects.store import ObjectLimits
from aegis_replication._core.protocol import wire
from aegis_replication.errors import Unavailable
from aegis_replication.simulation.objects.cluster import ObjectCluster
from aegis_replication.simulation.objects.scenario import ObjectClient
from tests.support.virtual_time import run


def finish(steps):
    """Run incremental work to its end, and return its result."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return end.value


class Lab(ObjectCluster):
    """The nodes a, b, c and so on. The simulator's checkers watch every step."""

    def __init__(self, nodes=3, **limits):
        self.gossip = []  # source, target and packet of each message
        self.drops = lambda source, target, packet: False
        self.connections, self._sites = {}, count(2)
        super().__init__(nodes, ObjectLimits(**limits), flush_aside=True, segment_bytes=512 * 1024)
        self.network.is_orderly = True

    def do(self, node, id, method, *args):
        """Return the status of an update by a new client."""
        client = ObjectClient(self, node)
        client.advance_script(client.update(id, method, *args))
        self.wait_until(lambda: client.results, "answer")
        return client.results[0][0]

    def answer_to(self, node, request):
        replies = []
        self.request(node, request, lambda *reply: replies.append(reply), 10_000)
        self.wait_until(lambda: replies, "answer")
        return replies[0]

    def replica(self, node, id):
        return self.objects(node).store.find(*id).replica

    def values(self, id):
        return [self.replica(node, id).value() for node, host in self.hosts.items() if host.is_up]

    def restart(self, node):
        self.crash(node, losing="unsynced")
        self.start(node)
        self.wait_until(lambda: not self.objects(node).is_loading, "start")

    def sent_bytes(self, target):
        return sum(len(packet) for _, to, packet in self.gossip if to == target)

    def _send(self, source, target, packet):
        if packet[4] == wire.GOSSIP:
            self.gossip.append((source, target, packet))
        if not self.drops(source, target, packet):
            super()._send(source, target, packet)

    # --- real clients ---

    def client(self):
        return Client(self, self.nodes, timeout=5.0)

    async def dial(self, address, *, timeout, on_replies, on_lost):
        host, site = self.hosts[address], f"#{next(self._sites)}"
        if not host.is_up:
            raise Unavailable(f"{address} can't be reached")
        self.connections[site] = SimpleNamespace(
            hello=wire.own_hello("simulated", address, host.peer_info, wire.Limits()),
            send=lambda packet: self._send(site, address, packet),
            close=lambda: self.connections.pop(site, None),
            on_replies=on_replies,
            on_lost=on_lost,
        )
        return self.connections[site]

    def hang_up(self, node):
        for site in [site for site, each in self.connections.items() if each.hello.node == node]:
            self.connections.pop(site).on_lost(f"the connection to {node} has ended")

    def _disconnect(self, node):
        super()._disconnect(node)
        self.hang_up(node)

    def _deliver(self, source, target, packet):
        if target in self.connections:
            self.connections[target].on_replies([packet[4:]])
        elif source in self.connections and packet[4] == wire.PING:  # a real node's transport answers it
            self._send(target, source, wire.encode_reply(0, wire.OK, b"\xc0"))
        elif target == "#1" or not target.startswith("#"):
            super()._deliver(source, target, packet)


def story(**limits):
    """Run `test(lab, db)` in virtual time."""

    async def main(test):
        lab = Lab(**limits)

        async def keep_time():
            while True:
                await asyncio.sleep(0.005)
                lab.run(5.0)

        async with asyncio.TaskGroup() as group, lab.client() as db:
            clock = group.create_task(keep_time())
            await test(lab, db)
            clock.cancel()

    def decorate(test):
        def run_story() -> None:  # pytest can't mark a lambda
            run(main(test))

        return run_story

    return decorate
