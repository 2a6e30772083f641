"""A LocalCluster takes the configuration file of `aegis node start`."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication.errors import ConfigError
from tests.support.free_ports import NOBODY
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

SHARDED = """
replication = {replication_factor = 2, consistency_level = "all"}
raft = {election_timeout_min = 200, election_timeout_max = 500, heartbeat_interval = 40}
sharding = {strategy = "hash", shard_count = 2, auto_rebalance = false}
limits.value_bytes = 4096
"""


class Tally(aegis.StateMachine):
    total: int = 0

    @aegis.command
    def add(self, count: int) -> int:
        self.total += count
        return self.total


@pytest.fixture
def file_with(tmp_path):
    def write(text):
        (tmp_path / "aegis.toml").write_text(text)
        return tmp_path / "aegis.toml"

    return write


def settings_of(node):
    """Return the level, the value size, the election timeouts and the heartbeat interval that a node uses."""
    return [*node.status()["settings"].values()]


def test_file_supplies_the_settings_of_all_nodes(file_with):
    async def main():
        async with aegis.LocalCluster(2, config=file_with(SHARDED)) as cluster:
            await cluster.client().put("key", "value")

            for node in cluster.nodes.values():
                sharding = node.groups.catalog.sharding
                assert (sharding.shard_count, sharding.replication_factor, sharding.auto_rebalance) == (2, 2, False)
                assert settings_of(node) == ["all", 4096, 200, 500, 40]

    run(main())


def test_arguments_override_the_file_also_on_an_added_node(file_with):
    async def main():
        config = aegis.load_config(file_with(SHARDED))
        async with aegis.LocalCluster(2, config=config, shards=1, value_bytes=2048, election_timeout=300) as cluster:
            await cluster.add_node()
            await asyncio.sleep(1)

            for node in cluster.nodes.values():
                sharding = node.groups.catalog.sharding
                assert (sharding.shard_count, sharding.replication_factor) == (1, 2)
                assert settings_of(node) == ["all", 2048, 300, 600, 40]

    run(main())


def test_added_node_takes_the_shards_of_the_file(file_with, caplog):
    async def main():
        async with aegis.LocalCluster(1, config=file_with("sharding.shard_count = 'auto'")) as cluster:
            added = await cluster.add_node()
            await asyncio.sleep(1)

            assert cluster.nodes[added].options.shards.sharding.auto

    run(main())

    assert "no effect" not in caplog.text


def test_names_addresses_and_directory_of_the_file_are_ignored(file_with, tmp_path):
    file = file_with(f"""
        cluster = {{name = "shop", node_id = "a", peers = [{{id = "b", address = "{NOBODY}"}}]}}
        node = {{data = '{tmp_path / "data"}', listen = "{NOBODY}", tls_cert = "absent.crt", host = "db1"}}
    """)

    async def main():
        async with aegis.LocalCluster(1, config=file) as cluster:
            await cluster.client().put("key", "value")
            node = cluster.nodes["n1"]

            assert (node.options.cluster, node.options.shards.site.host, len(node.client_ports)) == ("local", "h1", 1)

    run(main())

    assert not (tmp_path / "data").exists()


def test_file_names_the_classes_to_replicate(file_with):
    async def main():
        async with aegis.LocalCluster(1, config=file_with(f"node.machines = ['{__name__}:Tally']")) as cluster:
            assert await cluster.client().instance(Tally, "sales").add(2) == 2

    run(main())


@pytest.mark.parametrize("make", [aegis.LocalCluster, sync.LocalCluster])
@pytest.mark.parametrize(
    ("text", "message"), [("raft.heartbeat = 5", "aegis.toml: .*heartbeat"), ("storage.store = 'disk'", "directory")]
)
def test_file_that_cannot_work_is_refused(file_with, make, text, message):
    with pytest.raises(ConfigError, match=message):
        make(config=file_with(text))
