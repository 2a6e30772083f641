"""What the indexed collections add to one attempt of a transaction."""

from collections.abc import Iterable, Sequence
from typing import Any, Protocol

from aegis_replication.state_machine.commands import Condition, KeyValue, Operation
from aegis_replication.state_machine.index_commands import Indexed


class Dependence(Protocol):
    """What a transaction has assumed about one index. It has read `status_key`."""

    status_key: bytes

    async def checks(self, tx: Any) -> Sequence[Operation]:
        """Return the operations that validate the assumptions. Raises Conflict if one is known to be wrong."""

    async def renew(self, tx: Any) -> KeyValue | None:
        """Return the current status, and adapt the checks to it. Raises Conflict if that is impossible."""


class IndexUpkeep:
    """Tells the writes that maintain indexes from those that bypass them, and holds the indexes that were used."""

    def __init__(self, written: Iterable[bytes]) -> None:
        self.bypassing = set(written)  # the written keys that no indexed collection has written last
        self.maintained: dict[bytes, Indexed] = {}  # by the record's key
        self.indexes: dict[bytes, Dependence] = {}  # by the prefix of the index's keys

    def note_write(self, key: bytes) -> None:
        """Record a write of `key`. A collection corrects that if the write is its own."""
        self.bypassing.add(key)
        self.maintained.pop(key, None)

    async def operations(self, tx: Any) -> list[Operation]:
        """Return the operations that the commit of `tx` needs. Raises Conflict."""
        checks = [check for each in [*self.indexes.values()] for check in await each.checks(tx)]
        return [*checks, *[each for key, each in self.maintained.items() if key in tx._written]]

    def index_of(self, failed: Condition | Operation) -> Dependence | None:
        """Return the index whose status the `failed` part of a commit has expected, if any."""
        key = failed.key if isinstance(failed, Condition) else None
        return next((each for each in self.indexes.values() if each.status_key == key), None)
