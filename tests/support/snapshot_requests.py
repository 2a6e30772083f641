"""A way for tests to make a leader save a Raft snapshot."""

from aegis_replication._client.client import Client
from aegis_replication._core.protocol import wire


async def save_snapshot(db: Client) -> None:
    """Return when the leader of a cluster without shards has saved a snapshot with all writes so far."""
    call = db._dispatcher.home.router.new_call(wire.BACKUP, "save a snapshot", b"", 60.0)
    db._dispatcher.home.router.send(call)
    await call.future
