"""What the indexed collections add to one attempt of a transaction."""

from collections.abc import Awaitable, Callable, Iterable, Mapping

from aegis_replication.state_machine.commands import Operation
from aegis_replication.state_machine.index_commands import CheckMarks, Indexed


class IndexUpkeep:
    """Tells the writes that maintain indexes from those that bypass them. The maps of indexes have their key prefix."""

    def __init__(self, written: Iterable[bytes]) -> None:
        self.bypassing = set(written)  # the written keys that no indexed collection has written last
        self.maintained: dict[bytes, Indexed] = {}  # by the record's key
        self.status_keys: dict[bytes, bytes] = {}  # by index, the one that the transaction reads
        self.checks: dict[bytes, list[CheckMarks]] = {}  # by index, if a lookup has read its marks
        # By index, if a write has read its marks: the keys of the marked records by their entry, the unique entries
        # that the transaction takes, and the function that checks these again.
        self.marked: dict[bytes, Mapping[bytes, list[bytes]]] = {}
        self.taken: dict[bytes, set[bytes]] = {}
        self.validators: dict[bytes, Callable[[], Awaitable[None]]] = {}

    def note_write(self, key: bytes) -> None:
        """Record a write of `key`. A collection corrects that if the write is its own."""
        self.bypassing.add(key)
        self.maintained.pop(key, None)

    async def operations(self, written: Mapping[bytes, bytes | None]) -> list[Operation]:
        """Return the operations that a commit of `written` needs. Raises Conflict if a unique value is taken now."""
        for validate in [*self.validators.values()] if written else ():
            await validate()
        checks = [check for each in self.checks.values() for check in each]
        return [*checks, *[each for key, each in self.maintained.items() if key in written]]
