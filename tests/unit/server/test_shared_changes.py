"""When the node of a shared directory offers a change table."""

from unittest.mock import patch

import pytest
from msgspec.structs import replace

import aegis_replication as aegis
from aegis_replication._server.shared_changes import SharedChanges
from aegis_replication.log import FORMAT_PREVIOUS
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


@pytest.mark.parametrize("is_offered", [False, True])
def test_table_needs_a_format_whose_readers_all_void_it(tmp_path, is_offered):
    async def main():
        async with aegis.open() as db:
            await db.put("key", "value")
            configurations = db.node.groups.home.raft.configurations
            with patch.object(
                configurations, "current", replace(configurations.current, format=FORMAT_PREVIOUS - 1 + is_offered)
            ):
                assert SharedChanges(db.node, str(tmp_path / "changes")).offer() == is_offered

    run(main())
