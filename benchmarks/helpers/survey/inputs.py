"""The random inputs that several subjects use."""

from random import Random
from typing import TypeAlias

Item: TypeAlias = tuple[str, float, str]  # a name, a price and a note


def word(random: Random, letters: int = 12) -> str:
    """Return a word that is almost certainly new."""
    return random.randbytes(letters // 2).hex()


def items(random: Random, count: int) -> list[Item]:
    """Return items of about 50 bytes."""
    return [(word(random), random.randrange(100_000) / 100, word(random, random.randint(10, 50))) for _ in range(count)]


def values_by_key(random: Random, count: int, prefix: str = "") -> dict[str, str]:
    """Return pairs of about 100 bytes, in random order."""
    return {prefix + word(random, 16): word(random, random.randint(60, 108)) for _ in range(count)}


def in_batches(pairs: dict[str, str], size: int) -> list[dict[str, str]]:
    """Divide pairs into batches, in their order."""
    listed = [*pairs.items()]
    return [dict(listed[first : first + size]) for first in range(0, len(listed), size)]
