"""The keys of the decision log of external resources, as far as a leader must recognize them."""

from typing import Final

DECISIONS_PREFIX: Final = "__aegis__/{xa}/"
"""The prefix of the decision log's keys. The hash tag keeps them in one hash shard, which deletes ranges atomically."""

FENCE: Final = "fence"
"""The name of the key on which every commit with external resources has a condition."""


def is_fence(key: bytes) -> bool:
    """Return whether `key` is the fence of a decision log."""
    return key.startswith(DECISIONS_PREFIX.encode()) and key.endswith(f"/{FENCE}".encode())
