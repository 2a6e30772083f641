"""A simulated watcher. It runs the production cursors and feeds, and compares every change with the model."""

from bisect import bisect_right
from collections import Counter
from itertools import dropwhile
from typing import Any, Final

from msgspec.structs import replace

from aegis_replication._core.coordination.cursors import (
    ALL_TOKENS,
    Position,
    Span,
    decode_cursor,
    position_after,
    position_in,
    translated,
)
from aegis_replication._core.coordination.feed import Change, Feed
from aegis_replication.errors import Compacted, InvariantBroken
from aegis_replication.shard.map import Shard
from aegis_replication.simulation.coordination.client import COMPACTED, CoordinatingClient
from aegis_replication.simulation.coordination.model import KeyChange
from aegis_replication.simulation.shards.transaction_clients import Script
from aegis_replication.state_machine.coordination import ChangePage, Changes, Select
from aegis_replication.state_machine.message import contains, intersection

FAULT_COUNTERS: Final = ("change_watched", "watch_resumed", "watch_compacted")

_WATCHED_RANGES: Final[tuple[Span, ...]] = ((b"", None), (b"", None), (b"e", b"m"), (b"locks/", b"locks0"))
_EXACT: Final = "a watcher gets exactly the committed changes"
_STALENESS_MS_MAX: Final = 1_000


class Watcher(CoordinatingClient):
    """Watches a range for a while, and then resumes at the cursor of a change or starts anew."""

    _cursor = ""  # survives a crash
    _span: Span
    _starts: list[Position]  # of the first watch that led to the cursor
    _is_initial: bool
    _delivered: Counter[bytes]  # since then, by key

    def _next_script(self) -> Script:
        """Start or resume a watch, and follow it for some pages."""
        self._follow_splits(())
        if self._random.random() < 0.15:
            self._cursor = ""
        positions = yield from (
            self._resume_watch(decode_cursor(self._cursor)[1]) if self._cursor else self._start_watch()
        )
        feeds = {shard: Feed(self._span, position, self._ranges.token) for shard, position in positions.items()}
        for _ in range(self._random.choice((2, 10, 40))):
            if not feeds or self.stopped or not (yield from self._fetch_next_pages(feeds)):
                return

    def _start_watch(self) -> Script:
        """Return the positions of a new watch; none if a shard didn't answer."""
        self._span, self._is_initial = self._random.choice(_WATCHED_RANGES), self._random.random() < 0.6
        shards = self._ranges.shards_for_range(*self._span)
        revisions = {shard: self._revision_before(shard, self.clock.now_ms) for shard in shards}
        found = yield from self._ask_each(dict.fromkeys(shards, Select(*self._span, limit=0)))
        if len(found) < len(shards):
            return {}
        if any(found[shard].header.revision < revisions[shard] for shard in shards):
            raise InvariantBroken(_EXACT, f"{self.name} starts before the revisions {[*revisions.values()]}: {found}")
        positions = {shard: position_after(shard, found[shard], initial=self._is_initial) for shard in shards}
        self._starts, self._delivered = [*positions.values()], Counter()
        return positions

    def _resume_watch(self, saved: list[Position]) -> Script:
        """Return the positions that continue from `saved`; none if a shard didn't answer, or they are too old."""
        shards, positions = self._ranges.shards_for_range(*self._span), {}
        found = yield from self._ask_each(dict.fromkeys(shards, Select(*self._span, limit=0)))
        for shard, selection in found.items():
            try:
                positions[shard] = position_in(shard, saved, self._tokens, selection)
                positions[shard].check(selection.header)
            except Compacted:
                self._on_compacted(position_in(shard, saved, self._tokens))
                return {}
        self._cluster.faults["watch_resumed"] += 1
        return positions if len(found) == len(shards) else {}

    @property
    def _tokens(self) -> Span:
        """The tokens that can have watched keys."""
        return self._span if self._ranges.strategy == "range" else ALL_TOKENS

    def _fetch_next_pages(self, feeds: dict[Shard, Feed]) -> Script:
        """Fetch and check a page of each feed. Return False if the watch has ended, with or without a cursor."""
        if self._follow_splits(feeds):
            positions = yield from self._resume_watch([feeds.pop(shard).position for shard in [*feeds]])
            feeds |= {shard: Feed(self._span, position, self._ranges.token) for shard, position in positions.items()}
            return bool(feeds)
        called_ms = self.clock.now_ms
        pages = yield from self._ask_each({shard: self._next_query(feed) for shard, feed in feeds.items()})
        for shard, page in pages.items():
            feed = feeds[shard]
            if page is COMPACTED:
                self._on_compacted(feed.position)
                return False
            self._check_page(shard, feed.position, page, called_ms)
            for change in feed.accept(page, {each.start: other.position for each, other in feeds.items()}):
                self._check_change(shard, change, is_listed=type(page) is not ChangePage)
                self._cursor = change.cursor
                if self._random.random() < 0.02:  # the rest of the page is dropped
                    return False
            self._check_complete(shard, feed.position)
        self.completed_rounds += len(pages) == len(feeds) and all(type(page) is ChangePage for page in pages.values())
        yield self._random.uniform(0.0, 1_500.0 if self._random.random() < 0.05 else 40.0)
        return True

    def _next_query(self, feed: Feed) -> Select | Changes:
        """Return the next query of `feed`. Pages of initial keys are small, so that writes fall between them."""
        query = feed.query(int(self.timeout_ms / 2))
        return replace(query, limit=3) if isinstance(query, Select) else query

    # --- checks ---

    def _revision_before(self, shard: Shard, time_ms: float) -> int:
        """Return a revision of `shard` that was acknowledged to some client before `time_ms`."""
        return self._model(shard.id).reached.get(self._cluster.watch.acknowledged[shard.id].before(time_ms), 0)

    def _follow_merges(self, token: bytes, history_id: int) -> tuple[int, int]:
        """Return the history id after all merges of `token`, and the highest floor of its shard at any of them."""
        joined = [each for each in self._ledger.joined_histories if contains(each[0], token)]
        floors = [floor for _, _, floor in dropwhile(lambda each: each[1] != history_id, joined)]
        return self._model_of(token).history_id if floors else history_id, max(floors, default=0)

    def _model_of(self, token: bytes) -> Any:
        """Return the model that holds `token` now. The models of the catalog and of a former group have no history."""
        models: list[Any] = self._ledger.shards if self._is_sharded else [self._model(self._shard_of(token))]
        return max((each for each in models if contains(each.tokens, token)), key=lambda each: each.history_id)

    def _revision_at(self, positions: list[Position], key: bytes) -> int:
        """Return the revision of `positions` for `key`."""
        token = self._ranges.token(key)
        (part,) = translated(positions, (token, token + b"\0"))
        return int(part.revision)

    def _expected_changes(self, shard: Shard, key: bytes) -> list[KeyChange]:
        """Return all changes of `key` that the watch must deliver so far, beginning with the initial one."""
        rows, start = self._model(shard.id).changes[key], self._revision_at(self._starts, key)
        first = bisect_right(rows, start - 1, key=lambda row: row.revision)
        if self._is_initial and first and rows[first - 1].version:
            return [rows[first - 1]._replace(revision=start - 1, previous=None), *rows[first:]]
        return rows[first:]

    def _check_page(self, shard: Shard, position: Position, page: Any, called_ms: float) -> None:
        """Check that a page comes from the watch's history, and from a replica that is fresh."""
        if self._follow_merges(shard.start, position.history_id)[0] != self._model_of(shard.start).history_id:
            raise InvariantBroken(_EXACT, f"{self.name} continues at {position} after a restore")
        if page.header.revision < (least := self._revision_before(shard, called_ms - _STALENESS_MS_MAX)):
            raise InvariantBroken("a watcher catches up", f"{self.name} is answered by {page.header}, after {least}")

    def _check_change(self, shard: Shard, change: Change, *, is_listed: bool) -> None:
        """Check that `change` is the next one of its key."""
        key, row = change.key, KeyChange(change.revision, change.kind, change.value, change.previous, change.version)
        if is_listed:  # after a merge, initial keys are read at a later revision if they are the same there
            row = row._replace(revision=min(row.revision, self._revision_at(self._starts, key) - 1))
        if [row] != (due := self._expected_changes(shard, key)[self._delivered[key] :][:1]):
            raise InvariantBroken(_EXACT, f"{self.name} gets {row!r:.300} for {key!r}, expected {due!r:.300}")
        self._delivered[key] += 1
        self._cluster.faults["change_watched"] += 1

    def _check_complete(self, shard: Shard, position: Position) -> None:
        """Check that all changes before `position` have been delivered."""
        for key in self._model(shard.id).changes if position.listing is None else ():
            if contains(self._span, key) and contains(shard.tokens, self._ranges.token(key)):
                for row in self._expected_changes(shard, key)[self._delivered[key] :][:1]:
                    if row.revision < self._revision_at([position], key):
                        raise InvariantBroken(_EXACT, f"{self.name} is at {position} without {row!r:.300} of {key!r}")

    def _on_compacted(self, position: Position) -> None:
        """Check that the history has really lost the changes at some part of `position`, and drop the cursor."""
        spans = [*(each.tokens for each in self._ledger.shards), *(each[0] for each in self._ledger.joined_histories)]
        for part in translated([position], self._tokens):
            for token, _ in filter(None, (intersection((part.start, part.end), span) for span in (ALL_TOKENS, *spans))):
                (history_id, floor), model = self._follow_merges(token, part.history_id), self._model_of(token)
                if history_id != model.history_id or part.revision <= max(floor, model.floor):
                    self._cluster.faults["watch_compacted"] += 1
                    self._cursor = ""
                    return
        raise InvariantBroken("Compacted only below the floor", f"{position} is refused")
