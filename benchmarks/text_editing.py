"""The CPU time of editing a shared text: at ten times the edits, and for a whole editing trace beside pycrdt.

    python benchmarks/text_editing.py [growth] [nodes] [trace] [--edits 2000] [--trace automerge-paper.json.gz]

`growth` measures two replicas, and `nodes` an object on three nodes in this process. Both sizes are measured in turns.

`trace` lets two replicas take turns at a trace, and sends each edit to the other as bytes. `--trace` reads a sequential
trace in the format of https://github.com/josephg/editing-traces. Without it, the trace is GENERATED, with the published
totals of the trace of Kleppmann and Beresford's paper (https://github.com/automerge/automerge-perf, CC BY 4.0): 182,315
insertions and 77,463 deletions of one character. The lengths of its bursts and its cursor jumps are assumptions.
"""

import argparse
import asyncio
import gzip
import json
from collections.abc import Awaitable, Callable
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from random import Random
from statistics import median
from time import process_time
from typing import Any

import aegis_replication as aegis
from aegis_replication.crdt import Delta, List, ORMap, Text

Patch = tuple[int, int, str]  # a position, the number of characters deleted there, and the text inserted
Pairs = Callable[[], Awaitable[None]]  # makes PAIRS edits on each side

INSERTIONS, DELETIONS = 182_315, 77_463
PAIRS, ROUNDS = 10, 9
EDITS_PER_TURN = 100
PATTERNS = ("random", "typed", "typed backwards", "deletions", "out of order", "with context", "in a map")


def edit(text: Any, pattern: str, random: Random, **options: Any) -> Any:
    """Make one edit of a pattern, and return its delta."""
    text = text.at("text", Text) if isinstance(text, ORMap) else text
    length = len(text)
    if pattern == "deletions" and length and random.random() < 0.4:
        return text.delete(random.randrange(length))
    index = {"typed": length, "typed backwards": 0}.get(pattern, random.randrange(length or 1))
    return text.insert(index, "x", **options)


async def replicas(kind: Any, pattern: str, edits: int) -> Pairs:
    """Return the work of two replicas that already have `edits` edits."""
    kind = ORMap if pattern == "in a map" else kind
    here, there, random = kind("here"), kind("there"), Random(1)
    for _ in range(edits):
        here.merge(edit(there, pattern, random))

    async def pairs() -> None:
        deltas = [edit(there, pattern, random) for _ in range(PAIRS)]
        for delta in reversed(deltas) if pattern == "out of order" else deltas:
            context = here.context() if pattern == "with context" else None
            here.merge(delta)
            there.merge(edit(here, pattern, random, context=context))

    return pairs


async def objects(db: Any, pattern: str, edits: int) -> Pairs:
    """Return the work of editing an object through two nodes, after `edits` edits."""
    name, random = f"{pattern} {edits}", Random(1)
    here, there = (
        db.crdt(name, ORMap, node=node).at("text", Text) if pattern == "in a map" else db.crdt(name, Text, node=node)
        for node in ("n1", "n2")
    )

    def insert(text: Any, length: int) -> Any:
        return text.append("x") if pattern == "typed" else text.insert(random.randint(0, length), "x")

    for first in range(0, edits, 100):
        await asyncio.gather(*(insert(there, first) for _ in range(min(100, edits - first))))
    await there.value(consistency="all")

    async def pairs() -> None:
        for _ in range(PAIRS):  # one client makes both edits, so each node must first have merged the other's
            await insert(there, edits)
            await (here.delete(random.randrange(edits)) if pattern == "deletions" else insert(here, edits))

    return pairs


async def print_ratio(name: str, prepare: Callable[[int], Awaitable[Pairs]], edits: int) -> None:
    """Print the median CPU time of a pair of edits after `edits` and after ten times as many."""
    times: dict[Pairs, list[float]] = {await prepare(edits): [], await prepare(10 * edits): []}
    for _ in range(ROUNDS):
        for pairs, found in times.items():
            began = process_time()
            await pairs()
            found.append((process_time() - began) / PAIRS * 1000)
    small, large = map(median, times.values())
    print(f"{name:32}{small:10.3f}{large:10.3f}{large / small:8.2f}", flush=True)


async def print_ratios(parts: list[str], patterns: list[str], edits: int) -> None:
    """Print a row for each pattern."""
    print(f"{'ms for an edit on each side':32}{edits:10,}{10 * edits:10,}{'ratio':>8}")
    for pattern in patterns if "growth" in parts else ():
        for kind in (Text,) if pattern == "in a map" else (Text, List):
            await print_ratio(f"{kind.NAME}, {pattern}", partial(replicas, kind, pattern), edits)
    for pattern in patterns if "nodes" in parts else ():
        if pattern in ("random", "typed", "deletions", "in a map"):
            async with aegis.LocalCluster(3, timeout=120) as cluster:
                await print_ratio(f"Text on nodes, {pattern}", partial(objects, cluster.client(), pattern), edits)


def generated_trace() -> list[Patch]:
    """Return bursts of typing and of backspaces, with cursor jumps that are mostly short."""
    random, patches = Random(1), list[Patch]()
    insertions, deletions, cursor, length = INSERTIONS, DELETIONS, 0, 0
    while insertions or deletions:
        if random.random() < 0.4:
            near = min(length, max(0, cursor + random.randint(-200, 200)))
            cursor = near if random.random() < 0.9 else random.randint(0, length)
        burst = 1 + int(random.expovariate(1 / 20))
        if random.randrange(insertions + deletions) < insertions:
            burst = min(burst, insertions)
            patches += [(cursor + each, 0, random.choice("etaoin shrdlu")) for each in range(burst)]
            insertions, cursor, length = insertions - burst, cursor + burst, length + burst
        else:
            burst = min(burst, deletions, cursor)
            patches += [(cursor - each - 1, 1, "") for each in range(burst)]
            deletions, cursor, length = deletions - burst, cursor - burst, length - burst
    return patches


def read_trace(path: Path) -> list[Patch]:
    """Return the patches of a JSON trace, which may be compressed."""
    trace = json.loads(gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes())
    return [patch for transaction in trace["txns"] for patch in transaction["patches"]]


def replay_ours(patches: list[Patch]) -> list[str]:
    """Replay a trace on two replicas, and return their texts."""
    texts = Text("a"), Text("b")
    for number, (position, deleted, inserted) in enumerate(patches):
        turn = number // EDITS_PER_TURN % 2
        if deleted:
            texts[1 - turn].merge(Delta.from_bytes(texts[turn].delete(position, deleted).to_bytes()))
        if inserted:
            texts[1 - turn].merge(Delta.from_bytes(texts[turn].insert(position, inserted).to_bytes()))
    return [*map(str, texts)]


def replay_pycrdt(pycrdt: Any, patches: list[Patch]) -> list[str]:
    """Replay a trace on two pycrdt documents, and return their texts."""
    documents, updates = (pycrdt.Doc(), pycrdt.Doc()), list[bytes]()
    texts = [document.get("text", type=pycrdt.Text) for document in documents]
    for first in range(0, len(patches), EDITS_PER_TURN):
        turn = first // EDITS_PER_TURN % 2
        subscription = documents[turn].observe(lambda event: updates.append(event.update))
        for position, deleted, inserted in patches[first : first + EDITS_PER_TURN]:
            if deleted:
                del texts[turn][position : position + deleted]
            if inserted:
                texts[turn].insert(position, inserted)
            while updates:
                documents[1 - turn].apply_update(updates.pop(0))
        documents[turn].unobserve(subscription)
    return [*map(str, texts)]


def print_replays(name: str, patches: list[Patch]) -> None:
    """Print each system's CPU time for a trace, and check its result against a list's."""
    expected: list[str] = []
    for position, deleted, inserted in patches:
        expected[position : position + deleted] = inserted
    print(f"{name}: {len(patches):,} edits, {len(expected):,} characters at the end")
    systems: dict[str, Callable[[list[Patch]], list[str]]] = {"aegis": replay_ours}
    if find_spec("pycrdt"):
        systems["pycrdt"] = partial(replay_pycrdt, import_module("pycrdt"))
    else:
        print("pycrdt is not installed, so it is left out: make bench-peers")
    for system, replay in systems.items():
        began = process_time()
        texts = replay(patches)
        seconds = process_time() - began
        if texts != ["".join(expected)] * 2:
            raise SystemExit(f"{system} ended with a wrong text")
        print(f"{system:10}{seconds:8.2f} s{seconds / len(patches) * 1e6:10.1f} µs for each edit", flush=True)


def main() -> None:
    """Run the chosen parts."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parts = ["growth", "nodes", "trace"]
    parser.add_argument("parts", nargs="*", default=parts)
    parser.add_argument("--edits", type=int, default=2_000, help="before the smaller measurement")
    parser.add_argument("--patterns", nargs="+", choices=PATTERNS, default=PATTERNS)
    parser.add_argument("--trace", type=Path)
    parser.add_argument("--trace-edits", type=int, help="replay only so many edits")
    options = parser.parse_args()
    if not set(options.parts) <= set(parts) or options.edits < 1 or options.trace_edits == 0:
        parser.error(f"choose parts from {', '.join(parts)}, and at least one edit")
    if options.parts != ["trace"]:
        asyncio.run(print_ratios(options.parts, options.patterns, options.edits))
    if "trace" in options.parts:
        patches = read_trace(options.trace) if options.trace else generated_trace()
        print_replays(str(options.trace or "generated trace"), patches[: options.trace_edits])


if __name__ == "__main__":
    main()
