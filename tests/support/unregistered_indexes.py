"""Indexes as releases before entry format 8 have stored them: complete, but unknown to the nodes."""

from contextlib import contextmanager
from secrets import token_bytes
from unittest.mock import patch

from aegis_replication._client.collections.indexes.builds import Build
from aegis_replication.state_machine.commands import Put
from aegis_replication.state_machine.index_commands import TOKEN_BYTES


@contextmanager
def without_registration():
    """Let `build_indexes` make such an index, and keep clients from registering it."""

    async def run(build, *, only_if_built=False):
        await build.read_status()
        if not (build.is_built or only_if_built):
            async for progress in build.repair.visit_all(is_registered=False):
                yield progress
            status = token_bytes(TOKEN_BYTES)
            await build._registry.write([Put(key, status) for key in build._index.status_keys])
            await build.read_status()

    with patch.object(Build, "run", run):
        yield
