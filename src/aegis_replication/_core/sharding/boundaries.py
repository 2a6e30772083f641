"""The choice of the boundary at which a shard splits, if no operator has named one.

Every user sees the boundaries, and a key may be a secret, such as a session id. So the boundary of a range shard is as
short as a nearly even split allows. Two adjacent keys alone wouldn't do: they may share all but their last bytes.
"""

from collections.abc import Sequence
from typing import Final

from aegis_replication.shard.map import Strategy

_EVENNESS_MIN: Final = 0.9
"""The share of the best split's smaller side that a shorter boundary must keep, as in 45% instead of 50%."""

_CONTINUATION_BYTES: Final = bytes(range(0x80, 0xC0))  # in UTF-8, up to three follow a character's first byte


def choose_boundary(strategy: Strategy, tokens: Sequence[bytes], smaller_sides: Sequence[int]) -> bytes | None:
    """Return a boundary among the ascending, distinct `tokens`; None if every split would leave one side empty.

    `smaller_sides` has, for each token, the weight of the smaller side of a split just before it.
    """
    if not (best := max(smaller_sides, default=0)):
        return None
    if strategy == "hash":
        return tokens[smaller_sides.index(best)]
    candidates = [
        (_separator(tokens[index - 1], tokens[index]), side)
        for index, side in enumerate(smaller_sides)
        if side >= _EVENNESS_MIN * best
    ]
    return min(candidates, key=lambda each: (len(each[0]), -each[1]))[0]


def _separator(below: bytes, token: bytes) -> bytes:
    """Return the shortest prefix of `token` that is above `below`, and doesn't end within a character of UTF-8."""
    length = 1 + next((at for at, byte in enumerate(below) if byte != token[at]), len(below))
    following = token[length : length + 3]
    return token[: length + len(following) - len(following.lstrip(_CONTINUATION_BYTES))]
