"""When the node of a shared directory offers a change table."""

import pytest

import aegis_replication as aegis
from aegis_replication._server.shared_changes import SharedChanges
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


@pytest.mark.parametrize(("entry_format", "is_offered"), [(9, False), (10, True)])
def test_table_needs_a_watched_lock_or_a_format_whose_readers_all_void_it(tmp_path, entry_format, is_offered):
    async def main():
        async with aegis.open(format_highest=entry_format) as db:
            await db.put("key", "value")

            changes = SharedChanges(db.node, str(tmp_path / "changes"))
            assert changes.offer(watches_lock=True)
            assert changes.offer() == is_offered

    run(main())
