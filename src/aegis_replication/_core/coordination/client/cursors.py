"""Cursors: a watch's position in each range of tokens, and their text form."""

import base64
import zlib
from collections.abc import Iterable
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec.structs import replace

from aegis_replication.errors import UNDECODABLE, Compacted, InvalidArgument
from aegis_replication.shard.map import Shard
from aegis_replication.state_machine.coordination import Header, Selection

Span: TypeAlias = tuple[bytes, bytes | None]

_FORMAT: Final = "c1"
_FOREIGN_CURSOR_MESSAGE: Final = (
    "the cursor is from another cluster, or from before a restore or recovery: read the current keys"
)


class Position(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Where a watch continues in the tokens from `start` to `end`."""

    start: bytes
    end: bytes | None
    history_id: Annotated[int, msgspec.Meta(ge=1)]
    revision: Annotated[int, msgspec.Meta(ge=1)]
    row: Annotated[int, msgspec.Meta(ge=0)] = 0
    listing: bytes | None = None  # the next initial key, as of the previous revision; None: all were delivered

    def check(self, header: Header) -> None:
        """Raise Compacted unless this position belongs to the history that the linearizable `header` describes."""
        if self.history_id != header.history_id or self.revision > header.revision + 1:
            raise Compacted(_FOREIGN_CURSOR_MESSAGE, header.floor)


def position_after(shard: Shard, found: Selection, *, initial: bool) -> Position:
    """Return the position after the revision of `found`. With `initial`, the rest of the selection comes first."""
    header = found.header
    return Position(
        shard.start, shard.end, header.history_id, header.revision + 1, 0, found.cursor if initial else None
    )


def position_in(shard: Shard, positions: Iterable[Position]) -> Position:
    """Return the position of `shard`, which may have been split off since. Raises Compacted if none covers it."""
    for each in positions:
        if each.start <= shard.start and (each.end is None or (shard.end is not None and shard.end <= each.end)):
            return replace(each, start=shard.start, end=shard.end)
    raise Compacted(_FOREIGN_CURSOR_MESSAGE)


def encode_cursor(span: Span, positions: Iterable[Position]) -> str:
    """Return the cursor of a watch on the keys of `span`, as text that is safe in URLs and shells."""
    body = msgspec.msgpack.encode((span, [*positions]))
    return _FORMAT + base64.urlsafe_b64encode(_checksum(body) + body).decode().rstrip("=")


def decode_cursor(cursor: object) -> tuple[Span, list[Position]]:
    """Return the keys and positions of a cursor. Raises InvalidArgument if it is malformed."""
    try:
        text = cursor.decode() if isinstance(cursor, bytes) else cursor
        if isinstance(text, str) and (text := text.strip()).startswith(_FORMAT):
            data = base64.urlsafe_b64decode(text.removeprefix(_FORMAT) + "==")
            if data[:4] == _checksum(data[4:]):
                return msgspec.msgpack.decode(data[4:], type=tuple[Span, list[Position]])
    except (*UNDECODABLE, ValueError):
        pass
    raise InvalidArgument(f"since = {cursor!r:.60} is not a cursor: give the whole `cursor` of a change or a watch")


def _checksum(body: bytes) -> bytes:
    """Return the four bytes that detect a truncated or mistyped cursor."""
    return zlib.crc32(body).to_bytes(4, "big")
