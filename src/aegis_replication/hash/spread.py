"""Replica selection across failure domains, such as zones and hosts."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from operator import eq

from aegis_replication.errors import PlacementError, SpreadNotMet
from aegis_replication.hash.checks import checked_count, ordered_names
from aegis_replication.hash.model import Node, Replicas, Unmet

REPLICAS_MAX = 1_000_000


def choose(
    candidates: Iterator[str],
    nodes: Mapping[str, Node],
    count_domains: Callable[[str], int],
    n: int,
    spread: Sequence[str],
    *,
    strict: bool,
) -> Replicas:
    """Choose up to `n` candidates in order of preference, each sharing as few labels as possible with earlier ones.

    `spread` lists labels, widest first ("zone", "host"). Nodes that lack a label count as one failure domain. If
    `strict` is true, an unsatisfied constraint raises SpreadNotMet. `count_domains` returns the number of a label's
    values among `nodes`.
    """
    n = checked_count("n", n, 1, REPLICAS_MAX)
    spread = ordered_names("spread", spread, PlacementError)
    chosen = _spread_by_labels(candidates, nodes, count_domains, n, spread) if spread else list(islice(candidates, n))
    unmet = tuple(_unmet_constraints(chosen, nodes, n, spread))
    if unmet and strict:
        raise SpreadNotMet(unmet)
    return Replicas(chosen, unmet)


def _spread_by_labels(
    candidates: Iterator[str],
    nodes: Mapping[str, Node],
    count_domains: Callable[[str], int],
    n: int,
    spread: Sequence[str],
) -> list[str]:
    domains = [*map(count_domains, spread)]
    used: list[dict[str, int]] = [{} for _ in spread]
    chosen: list[str] = []
    passed_over: list[str] = []

    def remaining() -> Iterator[str]:
        yield from passed_over
        for candidate in candidates:
            passed_over.append(candidate)
            yield candidate

    def sharing(candidate: str) -> tuple[int, ...]:
        labels = nodes[candidate].labels
        return tuple(counts.get(labels.get(label, ""), 0) for label, counts in zip(spread, used))

    def take(candidate: str) -> None:
        chosen.append(candidate)
        labels = nodes[candidate].labels
        for label, counts in zip(spread, used):
            value = labels.get(label, "")
            counts[value] = counts.get(value, 0) + 1

    # One pass finds the candidates that share no label: counts only grow, so a skipped one never qualifies later.
    for candidate in candidates:
        if any(sharing(candidate)):
            passed_over.append(candidate)
        else:
            take(candidate)
            if len(chosen) == n:
                return chosen
            if any(map(eq, map(len, used), domains)):  # all further candidates share that label
                break
    # Widest label first, so that five replicas in three zones lie 2, 2, 1; the order of preference breaks ties.
    while len(chosen) < n:
        # No node can share less than this, so the search ends at the first one that shares no more.
        least = tuple(min(counts.values()) if len(counts) == total else 0 for counts, total in zip(used, domains))
        best = next((each for each in remaining() if sharing(each) == least), None)
        if not passed_over:
            break
        best = best or min(passed_over, key=sharing)
        passed_over.remove(best)
        take(best)
    return chosen


def _unmet_constraints(
    chosen: Sequence[str], nodes: Mapping[str, Node], n: int, spread: Sequence[str]
) -> Iterator[Unmet]:
    if len(chosen) < n:
        yield Unmet("node", n, len(chosen))
    for label in spread:
        found = len({nodes[id].labels.get(label, "") for id in chosen})
        if found < n:
            yield Unmet(label, n, found)
