"""A client's queries of a program's own machine."""

import asyncio

from aegis_replication._client.rpc.groups import Group
from aegis_replication._client.rpc.levels import ReadOptions
from aegis_replication._client.rpc.polls import Polls
from aegis_replication._client.rpc.waiting import wait_for_answer
from aegis_replication.errors import NotYet
from aegis_replication.state_machine.message import OwnCall


async def read_own(
    polls: Polls, request: OwnCall, options: ReadOptions | None, name: str, group: Group, seconds: float
) -> bytes:
    """Run the query `name` in one group, and return the body of the reply. The caller must be on the event loop."""
    deadline = asyncio.get_running_loop().time() + seconds
    try:
        body: bytes = await group.read(request, options, seconds, name, is_raw=True)
        return body
    except NotYet as error:
        first = error
    return await wait_for_answer(polls, group, request, options or group.default_read_options, deadline, name, first)
