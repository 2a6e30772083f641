"""The machine of the catalog.

It decides nothing. Its leader computes each revision, so nodes of different versions can't disagree.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from aegis_replication.errors import InvalidCommand
from aegis_replication.log import Entry
from aegis_replication.shard.catalog import Catalog
from aegis_replication.state_machine.base import MachineBase
from aegis_replication.state_machine.sessions import SessionMachine


class Revise(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Replace the catalog with `changed` if its revision still matches. Omitted placements stay, unless they merged."""

    changed: Catalog


def revision_command(old: Catalog, new: Catalog) -> Revise:
    """Return the command that turns the catalog `old` into `new`."""
    differing = {shard: each for shard, each in new.placements.items() if each != old.placements.get(shard)}
    return Revise(replace(new, revision=old.revision, placements=differing))


class CatalogMachine(MachineBase):
    """The CommandMachine that holds the catalog."""

    comparable_format = 1  # raise it when the catalog gets a field, which earlier releases leave out of their digests

    def __init__(self) -> None:
        self.kind = "catalog"
        self.catalog = Catalog()
        self.handlers: Mapping[type, Callable[[Any], Any]] = {Revise: self._revise}
        self._index = 0  # of the entry that is being applied

    def begin(self, entry: Entry) -> None:
        """Record the entry of the next command, whose index becomes the revision."""
        self._index = entry.index

    def _revise(self, command: Revise) -> bool:
        """Apply the next revision. Return False if the command was computed from an outdated one."""
        old, changed = self.catalog, command.changed
        if changed.revision != old.revision:
            return False
        kept = {shard: each for shard, each in old.placements.items() if shard not in changed.heirs}
        self.catalog = replace(changed, revision=self._index, placements=kept | changed.placements)
        return True

    def check(self, command: Any) -> None:
        """Refuse every command of a client."""
        raise InvalidCommand("only the cluster's manager changes the catalog: use `aegis shard` or `aegis node`")

    def query(self, query: bytes) -> Any:
        """Refuse every query: the catalog holds no keys."""
        raise InvalidCommand("group 0 is the catalog and holds no keys: ask the shard that ROUTES names")

    def freeze(self) -> Iterator[bytes]:
        """Return the catalog as one piece. Its dicts have the order of the log on every replica."""
        return iter([msgspec.msgpack.encode(self.catalog)])

    def restore(self, pieces: Iterable[bytes]) -> None:
        """Replace the catalog by the one that `freeze` wrote."""
        self.catalog = msgspec.msgpack.decode(b"".join(pieces), type=Catalog)


def catalog_machine() -> SessionMachine:
    """Return a new machine for the catalog's group."""
    return SessionMachine(CatalogMachine())


def catalog_of(machine: Any) -> Catalog:
    """Return the catalog that a machine of `catalog_machine` has applied."""
    catalog: Catalog = machine.inner.catalog
    return catalog
