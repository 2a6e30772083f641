"""What the indexed collections add to one attempt of a transaction."""

from collections.abc import Iterable, Sequence
from typing import Any, Protocol

from aegis_replication.state_machine.commands import Condition, KeyValue, Operation
from aegis_replication.state_machine.index_commands import CheckMarks, Indexed, base_of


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
        self._bypassing = set(written)  # the written keys that no indexed collection has written last
        self._maintained: dict[bytes, Indexed] = {}  # by the record's key
        self._declarations: set[tuple[bytes, tuple[bytes, ...]]] = set()  # their different prefixes and `names`
        self.indexes: dict[bytes, Dependence] = {}  # by the prefix of the index's keys

    def note_write(self, key: bytes) -> None:
        """Record a write of `key`. A collection corrects that if the write is its own."""
        self._bypassing.add(key)
        self._maintained.pop(key, None)

    def note_maintained(self, keys: Iterable[bytes], operation: Indexed | None) -> None:
        """Record that a collection has written `keys`, which are a record and its entries."""
        self._bypassing.difference_update(keys)
        if operation is not None:
            self._maintained[operation.key] = operation
            self._declarations.add((operation.key[: operation.prefix_bytes], operation.names))

    def bypassed(self, prefix: bytes, name: bytes) -> list[bytes]:
        """Return the keys with `prefix` that the transaction has written without maintaining the index `name`."""
        keys = [*self._bypassing]
        if any(name not in names and prefix.startswith(own) for own, names in self._declarations):
            others = [each for each in self._maintained.values() if each.prefix_bytes <= len(prefix)]
            keys += [each.key for each in others if name not in each.names]
        return sorted(key for key in keys if key.startswith(prefix))

    async def operations(self, tx: Any) -> list[Operation]:
        """Return the operations that the commit of `tx` needs. Raises Conflict."""
        checks = [check for each in [*self.indexes.values()] for check in await each.checks(tx)]
        return [*checks, *[each for key, each in self._maintained.items() if key in tx._written]]

    def index_of(self, failed: Condition | Operation) -> Dependence | None:
        """Return the index whose status or marks the `failed` part of a commit has checked, if any."""
        if isinstance(failed, CheckMarks):
            return self.indexes.get(base_of(failed.prefix, failed.name))
        key = failed.key if isinstance(failed, Condition) else None
        return next((each for each in self.indexes.values() if each.status_key == key), None)
