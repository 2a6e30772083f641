"""Walks through all parts of an engine's digest."""

from typing import Any, Final

import msgspec

from aegis_replication._server.engines.adapter import encode_position
from aegis_replication._tools.engine_check.driver import Mistake, blaming, require
from aegis_replication.storage_engine import StorageEngine

PARTS_MAX: Final = 10_000


def whole_digest(engine: StorageEngine) -> tuple[bytes, ...]:
    """Return the bytes of each part; none if the engine has no `digest`. Raises Mistake for a walk that can't work."""
    if type(engine).digest is StorageEngine.digest:
        return ()
    parts: dict[bytes | None, tuple[bytes, bytes | None]] = {}
    after = None
    while after not in parts and len(parts) < PARTS_MAX:
        parts[after] = _part(engine, after)
        if (after := parts[after][1]) is None:
            break
    else:
        raise Mistake("`digest` never ends: return a later position from each call, and None after the last part")
    require(
        len(parts) == 1 or all(_part(engine, after) == part for after, part in reversed(parts.items())),
        "`digest` depends on its earlier calls: find each part by `after` alone, which may come from another replica",
    )
    return tuple(digest for digest, _ in parts.values())


def _part(engine: Any, after: bytes | None) -> tuple[bytes, bytes | None]:
    """Return the bytes of the part after an encoded position, and the next such position."""
    with blaming("`digest` fails"):
        result = engine.digest() if after is None else engine.digest(msgspec.msgpack.decode(after))
        digest, position = result if isinstance(result, tuple) and len(result) == 2 else (result, None)
        following = None if position is None else encode_position(position, "digest")
    require(isinstance(digest, bytes), "`digest` must return bytes, or a pair of bytes and a position")
    return digest, following
