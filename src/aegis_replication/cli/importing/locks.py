"""Recognize the keys of locks, semaphores and elections, which an import leaves out."""

import re
from collections.abc import Container
from typing import Final

from aegis_replication._client.client import Client
from aegis_replication._client.coordination.calls import ROOT
from aegis_replication._core.coordination.recipes import SLOTS_MAX
from aegis_replication.cli.importing.keys import CurrentKeys
from aegis_replication.cli.reading import Line

DEFAULT_LOCKS: Final = ROOT.encode() + b"/{"
_KEY: Final = re.compile(rb"(?P<prefix>.*/\{[^}]+\}/)(?:(?P<slots>slots)|holder/\d+|waiting/[0-9a-f]{16})", re.DOTALL)


def lock_prefix(key: bytes) -> bytes | None:
    """Return the prefix of the lock to which `key` could belong."""
    return found["prefix"] if (found := _KEY.fullmatch(key)) else None


async def is_lock_key(line: Line, database: Client, keys: CurrentKeys, held: Container[bytes]) -> bool:
    """Return whether `line` is a key of a lock, semaphore or election.

    Outside the default root, an application's own key can have the same form. There, the prefix must be `held` in the
    input, or the cluster must show that the name is in use, or has a number of slots that the line would change.
    """
    if not (found := _KEY.fullmatch(line.key)):
        return False
    if line.key.startswith(DEFAULT_LOCKS) or found["prefix"] in held:
        return True
    if found["slots"]:
        if not _is_slot_count(line.value) or line.expires_ms:
            return False
        if current := await keys.get(line.key):
            return current.value != line.value and _is_slot_count(current.value)
    for part in (b"holder/", b"waiting/"):
        for first in await database.list(prefix=found["prefix"] + part, limit=1, consistency="quorum"):
            if (item := await keys.get(first.key)) and item.lease:
                return True
    return False


def _is_slot_count(value: bytes) -> bool:
    """Return whether a semaphore could have stored `value`."""
    return value.isdigit() and len(value) <= len(str(SLOTS_MAX)) and 1 < int(value) <= SLOTS_MAX
