"""The keys and values of a queue, as described in docs/internals/data-files.md."""

import re
from typing import Final

from aegis_replication._base.arguments import encoding_text
from aegis_replication._client.arguments import Text
from aegis_replication._core.coordination.cursors import Span
from aegis_replication.errors import InvalidArgument
from aegis_replication.state_machine.commands import prefix_end, text_key
from aegis_replication.state_machine.queue_layout import DUE_BYTES
from aegis_replication.state_machine.queue_layout import ROOT as ROOT
from aegis_replication.state_machine.queue_layout import SUFFIX_BYTES as SUFFIX_BYTES
from aegis_replication.state_machine.queue_layout import Body as Body
from aegis_replication.state_machine.queue_layout import parse as parse

ID_BYTES_MAX: Final = 256
NAME_BYTES_MAX: Final = 512  # a leader doesn't hold claims with much longer keys
HINT_BYTES: Final = DUE_BYTES + SUFFIX_BYTES
_GENERATED_ID: Final = re.compile(r"[0-9a-f]{28}")


def generated_id(key: bytes) -> str:
    """Return the id of a new job with `key`: 6 bytes of its due time, by which it is found, and 8 unique ones."""
    unique = int.from_bytes(key[-SUFFIX_BYTES:-8]) ^ int.from_bytes(key[-8:])
    return f"{key[-SUFFIX_BYTES - 6 : -SUFFIX_BYTES].hex()}{unique:016x}"


def first_due_ms(id: str) -> int | None:
    """Return the due time in a generated id, or None if `id` can't be one. Ids of earlier releases hold no time."""
    return int(id[:12], 16) if _GENERATED_ID.fullmatch(id) else None


def span_of(prefix: bytes) -> Span:
    """Return the range of the keys that begin with `prefix`."""
    return prefix, prefix_end(prefix)


def names_prefix(root: Text) -> bytes:
    """Return the start of all keys of the queues in `root`. The queue's name follows it."""
    return text_key(root).removesuffix(b"/") + b"/{"


class QueueKeys:
    """The keys of one queue. Its name is their hash tag."""

    def __init__(self, root: Text, name: Text) -> None:
        tag = text_key(name)
        if not 0 < len(tag) <= NAME_BYTES_MAX or b"}" in tag:
            raise InvalidArgument(f"name = {name[:60]!r}: give 1 to {NAME_BYTES_MAX} bytes, without a closing brace")
        self.label = f"queue {tag.decode(errors='replace')!r}"
        self.prefix = names_prefix(root) + tag + b"}/"
        self.jobs = self.prefix + b"job/"
        self.ids = self.prefix + b"id/"

    def unique(self, id: str) -> bytes:
        """Return the key that exists while a job of `put(id=)` is queued."""
        return self.ids + _id_bytes(id)

    def hint(self, job_key: bytes) -> bytes:
        """Return the value of an id's key. Earlier releases leave it empty or outdated, so it is only a hint."""
        return job_key.removeprefix(self.jobs)

    def dead(self, id: str | None) -> bytes:
        """Return the prefix of the dead letters with `id`, or of all."""
        return self.prefix + b"dead/" + (b"" if id is None else _id_bytes(id) + b"\0")


def _id_bytes(id: object) -> bytes:
    """Return a job's id as part of a key. Raises InvalidArgument if it is invalid."""
    with encoding_text("id"):
        encoded = id.encode() if isinstance(id, str) else b""
    if b"\0" in encoded or not 0 < len(encoded) <= ID_BYTES_MAX:
        raise InvalidArgument(f"id = {id!r:.60}: give text of 1 to {ID_BYTES_MAX} bytes, without NUL")
    return encoded
