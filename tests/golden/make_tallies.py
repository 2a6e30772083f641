"""Makes the golden export with tallies. Run it once, and never change its output.

python -m tests.golden.make_tallies tests/golden/tallies-10.objects
"""

import sys
from pathlib import Path

from aegis_replication._core.objects.export import encode_export
from aegis_replication._core.objects.methods import Call
from aegis_replication._core.objects.store import ObjectLimits, ObjectStore
from tests.support.object_lab import finish

VALUE = {"likes": {"post": 3}, "visits": 5}
VISITS, LIKES, GONE = (("visits", "ResettableCounter"),), (("likes", "Bag"),), (("gone", "ResettableCounter"),)


def main(path: Path) -> None:
    """Write a map with a whole tally, a partly undone one and a spent one."""
    here, there = ObjectStore("here", ObjectLimits()), ObjectStore("there", ObjectLimits())

    def update(store: ObjectStore, at: tuple, method: str, *args: object) -> tuple:
        change = finish(store.update("stats", "ORMap", Call(at, method, args, {}), 0))
        return store.actor, store.seen[store.actor], change

    for call in [(VISITS, "increment", 10), (LIKES, "add", "post"), (GONE, "decrement")] * 3:
        finish(there.merge_change(*update(here, *call)))
    update(here, VISITS, "increment", 7)
    update(here, VISITS, "decrement", 2)
    for call in ((VISITS, "reset"), ((), "remove", "gone")):
        finish(here.merge_change(*update(there, *call)))
    path.write_bytes(encode_export([*here.freeze({})]))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
