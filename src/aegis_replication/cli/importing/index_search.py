"""Find the cluster's indexes, as far as the user may read them.

Nodes tell only admins which roles exist. For other users, the search tries the prefixes of the imported keys.
"""

import asyncio
import re
from collections import defaultdict
from contextlib import suppress
from typing import Final, NamedTuple

from aegis_replication._client.client import Client
from aegis_replication.cli.importing.keys import quoted
from aegis_replication.errors import PermissionDenied
from aegis_replication.state_machine.commands import prefix_end
from aegis_replication.state_machine.index_commands import ROOT, STATUS_COPIES

_KEY: Final = re.compile(re.escape(ROOT) + rb"((?:[^\0]|\0\xff)*+)\0([^\0]*)\0")
_SCOPE_BYTES_MAX: Final = 256
_DENIED_FOLDERS_MAX: Final = 16  # nodes delay each denial, and count it as an authentication failure


class Index(NamedTuple):
    """An index as it is stored. Its keys begin with `base`, and those of its records with `prefix`."""

    base: bytes
    prefix: bytes
    name: str

    @classmethod
    def of(cls, key: bytes) -> Index | None:
        """Return the index to which `key` belongs."""
        if not (found := _KEY.match(key)):
            return None
        return cls(found[0], found[1].replace(b"\0\xff", b"\0"), found[2].decode(errors="replace"))

    @property
    def ready_keys(self) -> list[bytes]:
        """The keys that exist while the index is complete."""
        return [self.base + b"%d" % copy for copy in range(STATUS_COPIES)]

    @property
    def state_keys(self) -> list[bytes]:
        """The build's position and the ready keys. The first two show whether a build has begun."""
        return [self.base + b"build", *self.ready_keys]

    @property
    def copied_prefixes(self) -> tuple[bytes, bytes]:
        """The beginnings of the keys that a copy keeps: the entries, and the defaults with which they were made."""
        return self.base + b"e", self.base + b"defaults"

    def owner_of(self, entry_value: bytes) -> bytes:
        """Return the key of the record to which an entry refers."""
        return self.prefix + entry_value[1:]

    def __str__(self) -> str:
        return f"the index {self.name!r} of {quoted(self.prefix)}"


class IndexSearch:
    """The indexes found so far. Call `start`, and then `extend` for a key before asking `of` about it."""

    def __init__(self, database: Client) -> None:
        self._database, self._extending = database, asyncio.Lock()
        self._scopes: tuple[bytes, ...] = ()  # the user may read the indexes of the collections below these prefixes
        self._denied_folders: set[bytes] = set()
        self._indexes = defaultdict[bytes, list[Index]](list)  # by their collection's prefix
        self._prefix_lengths: set[int] = set()

    @property
    def is_complete(self) -> bool:
        """Whether the user may read all indexes."""
        return b"" in self._scopes

    async def start(self) -> None:
        """Find all indexes, if the user may read them."""
        with suppress(PermissionDenied):
            self._add(b"", await self._list(b""))

    async def extend(self, key: bytes) -> None:
        """Find the indexes below the shortest prefix of `key` on which the user has a role. This costs one denial."""
        if key.startswith(self._scopes):
            return
        async with self._extending:
            folder, denied = key[: max(key.rfind(b"/"), key.rfind(b":")) + 1], self._denied_folders
            if key.startswith(self._scopes) or folder in denied or len(denied) == _DENIED_FOLDERS_MAX:
                return
            widest = None
            with suppress(PermissionDenied):
                for length in range(min(len(key), _SCOPE_BYTES_MAX), 0, -1):
                    widest = key[:length], await self._list(key[:length])
            if widest:
                self._add(*widest)
            else:
                denied.add(folder)

    def of(self, key: bytes) -> list[Index]:
        """Return the indexes that cover `key`."""
        if not self._prefix_lengths:
            return []
        lengths = [length for length in self._prefix_lengths if length <= len(key)]
        return [index for length in lengths for index in self._indexes.get(key[:length], ())]

    def lacks(self, index: Index) -> bool:
        """Return whether the search has shown that the cluster didn't have `index`."""
        return index.prefix.startswith(self._scopes) and index not in self._indexes.get(index.prefix, ())

    async def added(self) -> list[Index]:
        """Return the indexes that have appeared since the search."""
        return [index for scope in self._scopes for index in await self._list(scope) if self.lacks(index)]

    def _add(self, scope: bytes, indexes: list[Index]) -> None:
        """Record the `indexes` below `scope`."""
        self._scopes += (scope,)
        for index in indexes:
            self._indexes[index.prefix].append(index)
            self._prefix_lengths.add(len(index.prefix))

    async def _list(self, scope: bytes) -> list[Index]:
        """Return the indexes of the collections below `scope`, with one request for each. Raises PermissionDenied."""
        indexes, start = list[Index](), ROOT + scope.replace(b"\0", b"\0\xff")
        end = prefix_end(start)
        while items := (await self._database.list(start=start, end=end, limit=1, consistency="quorum")).items:
            index = Index.of(items[0].key)
            indexes += [index] if index else []
            start = index.base[:-1] + b"\1" if index else items[0].key + b"\0"
        return indexes
