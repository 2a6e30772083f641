"""Calls in the log, as entry formats before FORMAT_EFFECTS have them. Each replica runs each call.

This is needed only to replay old logs, and to run beside members of older releases. It gives equal replicas only if
the commands are deterministic, and the class is the same on every node and at every start.
"""

from typing import Any

from aegis_replication._keys.instances.classes import Unreadable
from aegis_replication._keys.instances.encoded import ABSENT_TOKEN, CALLS_TOKEN
from aegis_replication._keys.instances.table import InstanceTable
from aegis_replication.errors import IncompatibleVersion
from aegis_replication.state_machine.base import Failure, Steps


def run_logged_call(table: InstanceTable, key: bytes, call: Any, now_ms: int, index: int | None = None) -> Steps:
    """Run a call, store its changes, and return its result. Raises IncompatibleVersion if this node's class can't.

    `index` is the number that the command sees; by default the one after that of the instance's last command.
    """
    cls = table.cls
    assert cls is not None, "a call for a table without its class"
    stored, count = table.find(key)
    try:
        draft = stored.draft or (yield from cls.make_replay_draft(stored, count))
        draft.index = count + 1 if index is None else index
        # The clock of a shard that was split off may be behind its parent's.
        draft.instance["clock_ms"] = stored.clock_ms = max(stored.clock_ms, now_ms)
        result, changes = cls.replay(draft, call)
    except Unreadable as error:
        raise IncompatibleVersion(f"{error}: run the version that wrote it, or a newer one") from None
    if stored.token == ABSENT_TOKEN and type(result) is Failure:
        return result
    yield from stored.apply(changes)
    stored.token, stored.view = CALLS_TOKEN, draft.instance
    yield from table.store(key, stored, draft.index, draft.unlogged)
    if table.resident(key) is stored:
        stored.draft, draft.unlogged = draft, []
    return result
