"""A client's queries of a program's own machine."""

from collections.abc import Awaitable

from aegis_replication._client.rpc.groups import Group
from aegis_replication._client.rpc.levels import ReadOptions
from aegis_replication.state_machine.message import OwnCall


def read_own(
    request: OwnCall, options: ReadOptions | None, name: str, group: Group, seconds: float
) -> Awaitable[bytes]:
    """Run the query `name` in one group, and return the body of the reply. The caller must be on the event loop."""
    return group.read(request, options, seconds, name, is_raw=True)
