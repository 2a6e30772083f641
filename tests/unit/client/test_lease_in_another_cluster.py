"""A write with a lease reports that its client reaches only another cluster, as other writes do."""

import pytest

import aegis_replication as aegis
from aegis_replication._client.rpc.local_ports import LocalDialer
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


class Redirected(LocalDialer):
    """A dialer whose address n1 can lead to another cluster."""

    other = None

    async def dial(self, address, **options):
        return await (self.other if self.other and address == "n1" else super()).dial(address, **options)


def test_first_write_of_a_lease_raises_refused_if_only_another_cluster_answers():
    async def main():
        async with aegis.LocalCluster(3, shards=2, seed=1) as old, aegis.LocalCluster(1, shards=2, seed=2) as new:
            await new.client().put("k", "v")
            dialer = Redirected(old._local_ports)
            async with aegis.Client(dialer, [*old.nodes]) as db, db.lease(60) as lease:
                await db.put("k", "v")
                dialer.other = LocalDialer(new._local_ports)
                for name in [*old.nodes]:
                    await old.kill(name)

                with pytest.raises(aegis.Refused, match="create a new client") as raised:
                    await db.put("k", "v", lease=lease, timeout=3)

                assert isinstance(raised.value, aegis.Unavailable)  # so a retry loop outlasts a mere outage

    run(main())
