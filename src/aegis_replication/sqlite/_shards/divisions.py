"""The origins that remain when GROUP BY or PARTITION BY lets rows depend on each other."""

from collections.abc import Sequence

from aegis_replication.sqlite._shards.columns import Column
from aegis_replication.sqlite._shards.conditions import Condition


class Division:
    """The groups of those rows that meet a condition, by equal values of some terms. Without terms, there is one."""

    def __init__(self, terms: Sequence[Column], condition: Condition) -> None:
        self._terms = terms
        # The tables whose rows in one group have one key. A null would gather the rows of all keys.
        self._rows = {
            term.row for term in terms if term.row and (term.is_required or any(map(term.is_same, condition.not_null)))
        }
        while found := {each.row for pair in condition.pairs if self._has_one_of(pair) for each in pair} - self._rows:
            self._rows.update(filter(None, found))

    def _has_one_of(self, pair: tuple[Column, Column]) -> bool:
        """Return whether the rows of one of two links are known to have one key in each group."""
        return any(each.row in self._rows for each in pair)

    def after(self, column: Column) -> Column:
        """Return a column with only the origins for which a group with an own value has no other key's row."""
        if column.row in self._rows:
            return column
        kept = {origin for term in self._terms if term.is_same(column) for origin in term.origins}
        return column.only_with([each for each in column.origins if each in kept])
