"""Real nodes in virtual time, whose copies of CRDT objects can be held up while Raft goes on."""

import asyncio
import inspect
from functools import wraps
from unittest.mock import patch

import aegis_replication as aegis
from aegis_replication._core.consensus.messages import Remove
from aegis_replication._core.objects.records import Run
from aegis_replication._core.objects.service import service
from aegis_replication._core.objects.service.gossip import Found, decode_gossip
from aegis_replication._core.objects.store import ObjectLimits
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.status import parse_status
from aegis_replication._server.observability.rows import node_problems
from aegis_replication.transport.memory import MemoryPeerTransport
from tests.support.virtual_time import run

_EAGER = ObjectLimits(collect_ms=100.0, grace_ms=0.0, garbage_dots=1, ended_actors=2)


class ObjectNodes(aegis.LocalCluster):
    """A cluster in which the nodes of `starved` receive no changes of objects."""

    starved = frozenset()

    def counter(self, node=None, kind="PNCounter"):
        """Return a new client's handle of the counter "visits"."""
        return self.client().crdt("visits", kind, node=node)

    def client_of(self, *nodes):
        """Return a client that was given only the addresses of `nodes`."""
        db = self.client()
        db._exchange.endpoints[:], db._exchange.addresses.given = nodes, frozenset(nodes)
        return db

    async def values(self, kind="PNCounter"):
        """Return the distinct values of the counter on the running nodes."""
        return {await self.counter(node, kind).value() for node in self.nodes}

    async def members(self):
        return {row.node for row in (await self.client().members()).members}

    async def start_spare(self):
        """Start a node that waits to be added."""
        await self.start(self._make_member(None))

    async def restart(self, node):
        await self.kill(node)
        await self.start(node)

    async def ask_leader_to_remove(self, node, seconds=10):
        """Remove a node without the client's own handover."""
        db = self.client()
        await db._administer(Remove(node), db._deadline(seconds))

    def signals(self, name):
        """Return whether a node is unready, is unhealthy in the status, and keeps systemd waiting."""
        node = self.nodes[name]
        problems = [*node_problems(parse_status(node.status()))]
        return any(node.readiness().values()), bool(problems), node.is_catching_up


def on_nodes(size=3, **options):
    """Run `test(cluster, ...)` in virtual time, with eager garbage collection. It needs `virtual_nodes`."""

    async def main(test, arguments):
        cluster, send = ObjectNodes(size, seed=1, **options), MemoryPeerTransport.send

        def send_unless_starved(transport, target, packet, *, bulk):
            is_gossip = target in cluster.starved and packet[4] == wire.GOSSIP
            if not (is_gossip and isinstance(decode_gossip(packet[5:]), Run | Found)):
                send(transport, target, packet, bulk=bulk)

        with (
            patch.object(MemoryPeerTransport, "send", send_unless_starved),
            patch.object(service, "ObjectLimits", lambda: _EAGER),
        ):
            async with cluster:
                await asyncio.sleep(0.5)  # until the entry format has risen
                await test(cluster, **arguments)

    def decorate(test):
        @wraps(test)
        def run_test(**arguments):
            run(main(test, arguments))

        run_test.__signature__ = inspect.Signature([*inspect.signature(test).parameters.values()][1:])
        del run_test.__wrapped__
        return run_test

    return decorate
