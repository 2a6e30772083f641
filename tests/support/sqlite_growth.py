"""A cluster without shards whose nodes deploy a declaration."""

from contextlib import asynccontextmanager

import aegis_replication as aegis
from tests.support.sqlite_votes import Ranking, SplittableVotes, Vote, Votes

NAMES = [f"name{number}" for number in range(12)]


class Growth:
    """A cluster, the class with which each of its nodes starts, and a client."""

    cluster: aegis.LocalCluster
    db: aegis.Client

    def __init__(self, first):
        self.first, self.classes = first, {}

    def make(self, replica):
        return self.classes.get(replica.node, self.first)()

    async def deploy(self, engine, *nodes):
        """Restart these nodes, or all, with another class."""
        for node in nodes or [*self.cluster.nodes]:
            self.classes[node] = engine
            await self.cluster.stop(node)
            await self.cluster.start(node)
        self.first = self.first if nodes else engine
        await self.cluster.wait_leader()

    async def votes(self):
        """Return the votes of all shards, in order."""
        return sorted(row for part in await self.db.query_all(Ranking(), timeout=30) for row in part)


@asynccontextmanager
async def unsharded(engine=SplittableVotes, size=3, first=Votes, fill=None, **options):
    """Yield a Growth that has run `fill`, or a vote for each of NAMES, without a declaration, and then deployed one."""
    it = Growth(first)
    async with aegis.LocalCluster(size, state_machine=aegis.PerReplica(it.make), seed=1, **options) as it.cluster:
        it.db = it.cluster.client()
        for command in fill or map(Vote, NAMES):
            await it.db.call(command)
        await it.deploy(engine)
        yield it
