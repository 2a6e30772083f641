"""The lookups that garbage collection needs in a sequence's store, which don't depend on the order of its elements."""

from bisect import bisect_right
from collections.abc import Iterator

from aegis_replication.crdt.fugue import Run
from aegis_replication.crdt.kernel import CausalContext, Store
from aegis_replication.vector_clock import Dot


class RunIndex:
    """The runs of a store, and the elements that its stable deletes target."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._run_starts: dict[str, list[int]] = {}  # by actor, sorted
        self._erased = CausalContext()

    def build(self, cut: CausalContext) -> Iterator[None]:
        """Index the runs and the deletes in `cut`, one entry in each step. Exhaust the steps before any other call."""
        targets: list[tuple[str, int, int]] = []
        for dot, entry in self._store.items():
            if type(entry) is Run:
                self._run_starts.setdefault(dot[0], []).append(dot[1])
            elif dot in cut:
                targets += entry.targets
            yield
        for firsts in self._run_starts.values():
            firsts.sort()
        self._erased = CausalContext.of_runs(targets)

    def run_of(self, dot: Dot) -> Dot | None:
        """Return the first dot of the run that contains the element, or None."""
        return self.last_run_in(*dot, dot[1])

    def last_run_in(self, actor: str, first: int, last: int) -> Dot | None:
        """Return the first dot of the last run that has an element in an inclusive range, or None."""
        firsts = self._run_starts.get(actor)
        if not firsts or (at := bisect_right(firsts, last)) == 0:
            return None
        run = (actor, firsts[at - 1])
        return run if first < run[1] + len(self._store[run].content) else None

    def is_erased(self, first: Dot) -> bool:
        """Return whether all elements of a run are deleted."""
        return covers_run(self._erased, first, self._store[first])


def covers_run(dots: CausalContext, first: Dot, run: Run) -> bool:
    """Return whether `dots` contains all elements of a run."""
    return dots._covers_run(*first, first[1] + len(run.content) - 1)
