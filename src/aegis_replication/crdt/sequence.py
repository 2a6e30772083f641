"""Lists and texts for collaborative editing, based on the Fugue tree."""

from collections import deque
from collections.abc import Iterator
from typing import Any, ClassVar, Final

from aegis_replication._base.arguments import as_whole_number
from aegis_replication.crdt.delta import Delta
from aegis_replication.crdt.fugue import ROOT, Content, Erase, Run, Tree
from aegis_replication.crdt.kernel import CausalContext, Store
from aegis_replication.crdt.renaming import Renaming
from aegis_replication.crdt.replica import Replica
from aegis_replication.crdt.values import freeze, plain, thaw
from aegis_replication.errors import ActorReused, InvalidArgument
from aegis_replication.vector_clock import Dot, VersionVector
from aegis_replication.vector_clock.codec import actor_id, count

_ELEMENTS_PER_STEP: Final = 64  # elements per step of `prepare`


class Sequence(Replica):
    """The base class of List and Text: indexing, insertion, deletion and garbage collection."""

    __slots__ = ("_tree", "_dots", "_content", "_prepared")
    EMPTY: ClassVar[Content] = ()
    """The content of an empty sequence."""

    def _init_state(self, store: Store, context: CausalContext, stable: CausalContext, settings: Any) -> None:
        super()._init_state(store, context, stable, settings)
        # A cache of the visible elements, maintained by local updates. Invalid while `_tree` is None.
        self._tree: Tree | None = None
        self._dots: list[Dot] = []
        self._content: list[Any] = []
        # The read context passed to `prepare` and the sequence as of that context, until an update uses them.
        self._prepared: tuple[CausalContext, Sequence] | None = None

    def __len__(self) -> int:
        return len(self._visible_dots())

    def delete(self, index: int, length: int = 1, *, context: CausalContext | None = None) -> Delta:
        """Delete `length` elements starting at `index` and return the delta. Raises InvalidArgument if out of range.

        With a read `context`, `index` refers to the sequence that the client read, even if those elements have since
        moved.
        """
        length = count(length, "length", least=1)
        shown = self if context is None else self._as_of_context(context)
        dots = shown._visible_dots()
        index = self._checked_index(index, len(dots) - length)
        targets = _as_runs(dots[index : index + length])
        dot = self._mint_dots()
        self._store[dot] = Erase(targets)
        if shown is self:
            del dots[index : index + length]
            del self._content[index : index + length]
        else:
            self._invalidate_caches()
        # The tree needs no update: it only uses deletions while it is built, and reads them from the store.
        return self._emit({dot: self._store[dot]})

    def prepare(self, context: CausalContext | None = None) -> Iterator[None]:
        """Put the visible elements in order, as is needed after each merge: one pass over all runs."""
        if context is not None:
            shown = self._from_parts(self._state_parts()._replace(store={}, context=self._check_read(context)), None)
            yield from _copy_seen_entries(self._store, shown._context, shown._store)
            yield from shown.prepare()
            self._prepared = context, shown
        elif self._tree is None:
            while self._dots:  # freeing millions at once takes long, too
                del self._dots[-_ELEMENTS_PER_STEP:], self._content[-_ELEMENTS_PER_STEP:]
                yield
            tree = Tree(self._store)
            yield from tree.build(self._context)
            for first, start, after in tree.walk():
                actor, number = first
                for low, high in tree.visible(first, start, after):
                    while low < high:
                        end = min(low + _ELEMENTS_PER_STEP, high)
                        self._dots += [(actor, number + offset) for offset in range(low, end)]
                        self._content += self._store[first].content[low:end]
                        low = end
                        yield
                yield
            self._tree = tree

    @classmethod
    def resolve(cls, dot: Dot, mine: Any, theirs: Any) -> Any:
        """Join two payloads of one dot. If `collect` has extended one of the runs, the longer wins."""
        if mine == theirs:
            return mine
        if type(mine) is Run and type(theirs) is Run and mine._replace(content=theirs.content) == theirs:
            shorter, longer = sorted((mine, theirs), key=lambda run: len(run.content))
            if longer.content[: len(shorter.content)] == shorter.content:
                return longer
        raise ActorReused(*dot, f"{mine!r} here and {theirs!r} there")

    @staticmethod
    def extent(payload: Any) -> int:
        """Return the number of consecutive dots that the entry occupies."""
        return len(payload.content) if type(payload) is Run else 1

    @classmethod
    def plain_payload(cls, payload: Any) -> Any:
        """Return the serializable form of a payload."""
        if type(payload) is Run:
            return [*payload.parent, payload.side, cls._serialize_content(payload.content), *(payload.first or ())]
        return [payload.targets]

    @classmethod
    def renamed_payload(cls, dot: Dot, payload: Any, renaming: Renaming) -> Any:
        """Return the payload with the dots in it renamed. `dot` is the entry's dot before renaming."""
        if type(payload) is Erase:
            targets = VersionVector.of_runs(map(renaming.run, payload.targets))
            return Erase(tuple((actor, *run) for actor in targets.actors for run in targets.runs(actor)))
        renaming.run((*dot, dot[1] + len(payload.content) - 1))  # check that the last dot also predates the retirement
        made_as = payload.first or (dot if dot[0] in renaming else None)
        return payload._replace(parent=renaming.dot(payload.parent), first=made_as)

    @classmethod
    def read_payload(cls, plain: Any) -> Run | Erase:
        """Validate a decoded payload and return its stored form."""
        if len(plain) == 1:
            targets = tuple(
                (actor_id(actor), count(first, least=1), count(last, least=first)) for actor, first, last in plain[0]
            )
            return Erase(targets)
        actor, number, side, content, *first = plain
        parent = (actor_id(actor), count(number, least=1)) if actor else ROOT
        if type(side) is not int or side not in (0, 1) or (parent == ROOT and (number != 0 or side != 1)):
            raise InvalidArgument(f"position {plain[:3]!r}: expected an actor, a number and a side")
        if first:
            first_actor, first_number = first
            return Run(parent, side, cls._read_content(content), (actor_id(first_actor), count(first_number, least=1)))
        return Run(parent, side, cls._read_content(content))

    @classmethod
    def has_content(cls, store: Store) -> bool:
        """Return whether the store has visible content."""
        erased = _erased_dots(store, None)
        return any(type(entry) is Run and not _covers_run(erased, dot, entry) for dot, entry in store.items())

    @classmethod
    def collect_store(cls, store: Store, cut: CausalContext) -> int:
        """Drop stable tombstones and coalesce adjacent runs. Return the number of entries removed."""
        before = len(store)
        _drop_dead_runs(store, cut)
        _join_runs(store, cut)
        return before - len(store)

    def _insert(self, index: int, content: Content, context: CausalContext | None) -> Delta:
        shown = self if context is None else self._as_of_context(context)
        dots = shown._visible_dots()
        index = self._checked_index(index, len(dots))
        if not content:
            return self._emit({})
        assert shown._tree is not None, "made with the visible dots"
        left = dots[index - 1] if index else ROOT
        right = dots[index] if index < len(dots) else None
        actor, number = first = self._mint_dots(len(content))
        run = Run(*shown._tree.place_between(left, right), content)
        self._store[first] = run
        new = [(actor, number + offset) for offset in range(len(content))]
        if shown is self:
            shown._tree.insert(first, run, left)
            dots[index:index] = new
            self._content[index:index] = content
        else:
            self._invalidate_caches()
        return self._emit({first: run})

    def _as_of_context(self, context: CausalContext) -> "Sequence":
        """Return the sequence as of a read context."""
        while self._prepared is None or self._prepared[0] is not context:
            deque(self.prepare(context), maxlen=0)
        (_, shown), self._prepared = self._prepared, None
        return shown

    def _visible_dots(self) -> list[Dot]:
        """Return the dots of the visible elements, in order."""
        if self._tree is None:
            deque(self.prepare(), maxlen=0)
        return self._dots

    def _invalidate_caches(self) -> None:
        self._tree = self._prepared = None

    def _checked_index(self, index: int, last: int) -> int:
        number = as_whole_number(index)
        if number is None or not 0 <= number <= last:
            raise InvalidArgument(f"index {index!r}: expected a whole number from 0 to {max(last, 0)}")
        return number

    @staticmethod
    def _serialize_content(content: Content) -> Any:
        return content

    @staticmethod
    def _read_content(plain: Any) -> Content:
        raise NotImplementedError


class List(Sequence):
    """A replicated list. Concurrent inserts are all kept and don't interleave."""

    __slots__ = ()
    NAME: ClassVar[str] = "List"

    def insert(self, index: int, *values: Any, context: CausalContext | None = None) -> Delta:
        """Insert `values` before `index` and return the delta. With `context`, `index` refers to the list as read."""
        return self._insert(index, tuple(map(freeze, values)), context)

    def append(self, *values: Any) -> Delta:
        """Append `values` and return the delta."""
        return self.insert(len(self), *values)

    def value(self) -> list[Any]:
        """Return the elements as a new list."""
        self._visible_dots()
        return [*map(thaw, self._content)]

    def __getitem__(self, index: int | slice) -> Any:
        self._visible_dots()
        found = self._content[index]
        return [*map(thaw, found)] if isinstance(index, slice) else thaw(found)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.value())

    @staticmethod
    def _serialize_content(content: Content) -> Any:
        return [*map(plain, content)]

    @staticmethod
    def _read_content(plain: Any) -> Content:
        if type(plain) is not list or not plain:
            raise InvalidArgument(f"content {plain!r}: expected a list of values")
        return tuple(map(freeze, plain))


class Text(Sequence):
    """A replicated string, indexed by Unicode code point. Concurrent inserts are all kept and don't interleave."""

    __slots__ = ()
    NAME: ClassVar[str] = "Text"
    EMPTY: ClassVar[Content] = ""

    def insert(self, index: int, text: str, *, context: CausalContext | None = None) -> Delta:
        """Insert `text` before `index` and return the delta. With `context`, `index` refers to the text as read."""
        if type(text) is not str:
            raise InvalidArgument(f"{text!r} is a {type(text).__name__}: give text")
        return self._insert(index, freeze(text), context)

    def append(self, text: str) -> Delta:
        """Append `text` and return the delta."""
        return self.insert(len(self), text)

    def value(self) -> str:
        """Return the text as a str."""
        self._visible_dots()
        return "".join(self._content)

    def __str__(self) -> str:
        return self.value()

    @staticmethod
    def _read_content(plain: Any) -> Content:
        if type(plain) is not str or not plain:
            raise InvalidArgument(f"content {plain!r}: expected text")
        return freeze(plain)


# --- garbage collection ----------------------------------------------------------------------------------------------


def _drop_dead_runs(store: Store, cut: CausalContext) -> None:
    """Drop stable runs that are fully deleted and childless, then stable deletes that have no targets left."""
    erased = _erased_dots(store, cut)
    while True:
        tree = Tree(store)
        deque(tree.build(cut), maxlen=0)
        dead = [
            dot
            for dot, entry in store.items()
            if type(entry) is Run
            and _covers_run(erased, dot, entry)
            and _covers_run(cut, dot, entry)
            and not tree.has_children(dot)
        ]
        if not dead:
            break
        for dot in dead:
            del store[dot]
    live_dots = VersionVector.of_runs(
        (actor, number, number + len(entry.content) - 1)
        for (actor, number), entry in store.items()
        if type(entry) is Run
    )
    for dot, entry in [*store.items()]:
        if type(entry) is Erase and dot in cut and not live_dots.meet(VersionVector.of_runs(entry.targets)):
            del store[dot]


def _join_runs(store: Store, cut: CausalContext) -> None:
    """Coalesce the stable runs that one actor inserted consecutively."""
    for dot in sorted(dot for dot, entry in store.items() if type(entry) is Run and _covers_run(cut, dot, entry)):
        while dot in store:
            actor, number = dot
            run = store[dot]
            follower = (actor, number + len(run.content))
            next_run = store.get(follower)
            if type(next_run) is not Run or not _covers_run(cut, follower, next_run):
                break
            if (next_run.parent, next_run.side) != ((actor, follower[1] - 1), 1):
                break
            if next_run.first != (run.first and (run.first[0], run.first[1] + len(run.content))):
                break
            store[dot] = run._replace(content=run.content + next_run.content)
            del store[follower]


def _erased_dots(store: Store, cut: CausalContext | None) -> VersionVector:
    """Return the deleted dots. If `cut` is given, only the deletes in it count."""
    return VersionVector.of_runs(
        target
        for dot, entry in store.items()
        if type(entry) is Erase and (cut is None or dot in cut)
        for target in entry.targets
    )


def _covers_run(seen: CausalContext, dot: Dot, run: Run) -> bool:
    return seen.covers(VersionVector.of_runs([(dot[0], dot[1], dot[1] + len(run.content) - 1)]))


def _copy_seen_entries(store: Store, seen: CausalContext, target: Store) -> Iterator[None]:
    """Copy the entries of `store` to `target` as far as they were `seen`, one in each step."""
    for dot, entry in store.items():
        if type(entry) is not Run:
            if dot in seen:
                target[dot] = entry
        elif length := _seen_prefix_length(seen, dot, entry):
            target[dot] = entry if length == len(entry.content) else entry._replace(content=entry.content[:length])
        yield


def _seen_prefix_length(seen: CausalContext, dot: Dot, run: Run) -> int:
    """Return the length of the run's prefix that is in `seen`. Later inserts may have been coalesced into the run."""
    if dot not in seen:
        return 0
    actor, number = dot
    last = next(last for first, last in seen.runs(actor) if first <= number <= last)
    return min(len(run.content), last - number + 1)


def _as_runs(dots: list[Dot]) -> tuple[tuple[str, int, int], ...]:
    stretches = []
    actor, first = dots[0]
    after = first
    for next_actor, number in dots:
        if number != after or next_actor != actor:
            stretches.append((actor, first, after - 1))
            actor, first = next_actor, number
        after = number + 1
    found = VersionVector.of_runs([*stretches, (actor, first, after - 1)])
    return tuple((actor, first, last) for actor in found.actors for first, last in found.runs(actor))
