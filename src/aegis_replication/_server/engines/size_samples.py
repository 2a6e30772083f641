"""Shortens a long result of an engine's `sizes`. Hashing and sorting millions of keys would hold the GIL."""

from collections.abc import Iterable, Iterator
from itertools import accumulate, islice
from random import Random
from typing import Final

RUN_KEYS: Final = 16_384
_SAMPLES_PER_RUN: Final = 256


def sample_sizes(sizes: Iterable[tuple[str | bytes, int]]) -> Iterator[tuple[str | bytes, int]]:
    """Yield the first run of keys, and then a sample of each later run, weighted by size and with the same total."""
    pairs = iter(sizes)
    yield from islice(pairs, RUN_KEYS)
    random = Random(0)  # a fixed stride could miss a hash tag
    while run := [*islice(pairs, RUN_KEYS)]:
        weights = [*map(int, [size for _, size in run])]  # commands wait meanwhile, and `map` is faster than a loop
        totals = [*accumulate([weight if weight > 0 else 0 for weight in weights])]
        if share := totals[-1] // _SAMPLES_PER_RUN:
            yield from ((key, share) for key, _ in random.choices(run, cum_weights=totals, k=_SAMPLES_PER_RUN))
