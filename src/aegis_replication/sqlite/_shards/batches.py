"""Refuses a request with several keys whose outcome would change if a split parted them."""

from typing import Final

from aegis_replication._core.engines.shards.batches import READING_BATCH
from aegis_replication.errors import CommandFailed
from aegis_replication.partition.slots import hash_tag
from aegis_replication.state_machine._shard_keys import batch_field

SEVERAL_KEYS: Final = "SeveralKeys"
"""The kind of CommandFailed for a request that is no batch, and whose keys a split could part."""


def may_be_parted(request: object, keys: list[bytes], has_tags: bool) -> bool:
    """Return whether a split could part the keys of a request. Raises CommandFailed if that is no batch."""
    group = hash_tag if has_tags else bytes
    first = group(keys[0])
    if (other := next((each for each in keys if group(each) != first), None)) is None:
        return False
    if batch_field(type(request)) is None:
        cure = "give them one hash tag, or use" if has_tags else "use"
        raise CommandFailed(
            SEVERAL_KEYS,
            f"{type(request).__name__} has the keys {keys[0]!r:.60} and {other!r:.60}, which a split can part: {cure} "
            "a transaction with a command for each key",
        )
    return True


def reading_refusal(batch: type) -> CommandFailed:
    """Return the refusal of a batch whose handler could combine the rows of keys that a split may part."""
    return CommandFailed(
        READING_BATCH,
        f"{batch.__name__} has several keys, and reads their rows, so it must run for each key alone: send it with "
        "call_batch or query_batch, from a client newer than 0.10.0. In a transaction, send a command for each key",
    )
