"""The keys of a dict during logged calls: sets made of them have the same order in every process."""

from collections.abc import Callable, Iterator, KeysView
from operator import and_, or_, sub, xor
from typing import Any

from aegis_replication._classes.ordered_sets import as_ordered_set


class OrderedKeys(KeysView[Any]):
    """The keys of a dict, in its own order. `&`, `|`, `-` and `^` return a set with the same order in every process."""

    __slots__ = ()
    _mapping: dict[Any, Any]

    def __iter__(self) -> Iterator[Any]:
        return dict.__iter__(self._mapping)

    def __reversed__(self) -> Iterator[Any]:
        return dict.__reversed__(self._mapping)

    def __repr__(self) -> str:
        return repr(dict.keys(self._mapping))


def _wrap_keys_operator(operator: Callable[[Any, Any], Any], *, is_reflected: bool) -> Callable[[Any, Any], Any]:
    """Return `operator` of the keys of a builtin dict, changed so that its result has the same order everywhere."""

    def operate(keys: OrderedKeys, other: Any) -> Any:
        """Apply the operator to the dict's keys, and return a set that has one order."""
        own = dict.keys(keys._mapping)
        other = dict.keys(other._mapping) if isinstance(other, OrderedKeys) else other
        return as_ordered_set(operator(other, own) if is_reflected else operator(own, other))

    return operate


for _name, _operator in (("and", and_), ("or", or_), ("sub", sub), ("xor", xor)):
    setattr(OrderedKeys, f"__{_name}__", _wrap_keys_operator(_operator, is_reflected=False))
    setattr(OrderedKeys, f"__r{_name}__", _wrap_keys_operator(_operator, is_reflected=True))
