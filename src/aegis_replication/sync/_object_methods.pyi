"""The methods that a handle has from its CRDT type. The annotation of `self` says which types have each one.

Written by `make sync` (tools/make_sync.py) from the async twins: change those.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Generic, TypeAlias, TypeVar, Unpack, overload

from aegis_replication._base.options import ObjectOptions
from aegis_replication.crdt import (
    Bag,
    EWFlag,
    GCounter,
    GSet,
    List,
    LWWMap,
    LWWRegister,
    MaxRegister,
    MVRegister,
    ORMap,
    ORSet,
    PNCounter,
    Read,
    Replica,
    ResettableCounter,
    RWSet,
    Text,
    TwoPSet,
)
from aegis_replication.vector_clock import HybridTimestamp, VersionVector

Kind = TypeVar("Kind", bound=Replica)
K_co = TypeVar("K_co", covariant=True, default=Any)

_Set: TypeAlias = GSet | TwoPSet | ORSet | RWSet
_Timestamp: TypeAlias = int | HybridTimestamp

class _CausalOptions(ObjectOptions, total=False):
    context: VersionVector | None

class ObjectMethods(Generic[K_co]):
    # --- counters ---

    def increment(
        self: ObjectMethods[GCounter | PNCounter | ResettableCounter], by: int = 1, **options: Unpack[ObjectOptions]
    ) -> None: ...
    def decrement(
        self: ObjectMethods[PNCounter | ResettableCounter], by: int = 1, **options: Unpack[ObjectOptions]
    ) -> None: ...
    def reset(self: ObjectMethods[ResettableCounter], **options: Unpack[_CausalOptions]) -> None: ...

    # --- registers and flags ---

    @overload
    def set(
        self: ObjectMethods[LWWRegister],
        value: Any,
        timestamp: _Timestamp | None = None,
        **options: Unpack[ObjectOptions],
    ) -> None: ...
    @overload
    def set(self: ObjectMethods[MVRegister], value: Any, **options: Unpack[_CausalOptions]) -> None: ...
    @overload
    def set(self: ObjectMethods[MaxRegister], value: float, **options: Unpack[ObjectOptions]) -> None: ...
    @overload
    def set(
        self: ObjectMethods[LWWMap],
        key: Any,
        value: Any,
        timestamp: _Timestamp | None = None,
        **options: Unpack[ObjectOptions],
    ) -> None: ...
    @overload
    def set_if_newer(
        self: ObjectMethods[LWWRegister], value: Any, timestamp: _Timestamp, **options: Unpack[ObjectOptions]
    ) -> None: ...
    @overload
    def set_if_newer(
        self: ObjectMethods[LWWMap], key: Any, value: Any, timestamp: _Timestamp, **options: Unpack[ObjectOptions]
    ) -> None: ...
    def is_set(self: ObjectMethods[LWWRegister], **options: Unpack[ObjectOptions]) -> bool: ...
    def timestamp(self: ObjectMethods[LWWRegister], **options: Unpack[ObjectOptions]) -> int | None: ...
    def has_conflict(self: ObjectMethods[MVRegister], **options: Unpack[ObjectOptions]) -> bool: ...
    def value_count(self: ObjectMethods[MVRegister], **options: Unpack[ObjectOptions]) -> int: ...
    def enable(self: ObjectMethods[EWFlag], **options: Unpack[_CausalOptions]) -> None: ...
    def disable(self: ObjectMethods[EWFlag], **options: Unpack[_CausalOptions]) -> None: ...

    # --- sets and maps ---

    @overload
    def add(self: ObjectMethods[GSet | TwoPSet], element: Any, **options: Unpack[ObjectOptions]) -> None: ...
    @overload
    def add(self: ObjectMethods[ORSet | RWSet], element: Any, **options: Unpack[_CausalOptions]) -> None: ...
    @overload
    def add(self: ObjectMethods[Bag], element: Any, times: int = 1, **options: Unpack[ObjectOptions]) -> None: ...
    @overload
    def update(self: ObjectMethods[ORSet], elements: Iterable[Any], **options: Unpack[ObjectOptions]) -> None: ...
    @overload
    def update(
        self: ObjectMethods[LWWMap],
        values: Mapping[Any, Any],
        timestamp: _Timestamp | None = None,
        **options: Unpack[ObjectOptions],
    ) -> None: ...
    @overload
    def remove(self: ObjectMethods[TwoPSet], element: Any, **options: Unpack[ObjectOptions]) -> None: ...
    @overload
    def remove(self: ObjectMethods[ORSet | RWSet], element: Any, **options: Unpack[_CausalOptions]) -> None: ...
    @overload
    def remove(self: ObjectMethods[Bag], element: Any, times: int = 1, **options: Unpack[ObjectOptions]) -> None: ...
    @overload
    def remove(
        self: ObjectMethods[LWWMap], key: Any, timestamp: _Timestamp | None = None, **options: Unpack[ObjectOptions]
    ) -> None: ...
    @overload
    def remove(
        self: ObjectMethods[ORMap], key: Any, kind: type[Replica] | None = None, **options: Unpack[_CausalOptions]
    ) -> None: ...
    def remove_if_newer(
        self: ObjectMethods[LWWMap], key: Any, timestamp: _Timestamp, **options: Unpack[ObjectOptions]
    ) -> None: ...
    def discard(self: ObjectMethods[Bag], element: Any, **options: Unpack[_CausalOptions]) -> None: ...
    @overload
    def clear(self: ObjectMethods[ORSet], **options: Unpack[ObjectOptions]) -> None: ...
    @overload
    def clear(self: ObjectMethods[MVRegister], **options: Unpack[_CausalOptions]) -> None: ...
    @overload
    def contains(self: ObjectMethods[_Set | Bag], element: object, **options: Unpack[ObjectOptions]) -> bool: ...
    @overload
    def contains(self: ObjectMethods[LWWMap | ORMap], key: object, **options: Unpack[ObjectOptions]) -> bool: ...
    def length(
        self: ObjectMethods[_Set | Bag | LWWMap | ORMap | List | Text], **options: Unpack[ObjectOptions]
    ) -> int: ...
    def elements(self: ObjectMethods[_Set], **options: Unpack[ObjectOptions]) -> list[Any]: ...
    def is_removed(self: ObjectMethods[TwoPSet], element: Any, **options: Unpack[ObjectOptions]) -> bool: ...
    def count(self: ObjectMethods[Bag], element: Any, **options: Unpack[ObjectOptions]) -> int: ...
    @overload
    def get(self: ObjectMethods[MVRegister], **options: Unpack[ObjectOptions]) -> list[Any]: ...
    @overload
    def get(self: ObjectMethods[LWWMap], key: Any, default: Any = None, **options: Unpack[ObjectOptions]) -> Any: ...
    @overload
    def get(
        self: ObjectMethods[ORMap], key: Any, kind: type[Replica], default: Any = None, **options: Unpack[ObjectOptions]
    ) -> Any: ...
    def keys(self: ObjectMethods[LWWMap | ORMap], **options: Unpack[ObjectOptions]) -> list[Any]: ...
    def items(self: ObjectMethods[LWWMap], **options: Unpack[ObjectOptions]) -> list[tuple[Any, Any]]: ...
    def kinds(self: ObjectMethods[ORMap], key: Any, **options: Unpack[ObjectOptions]) -> list[type[Replica]]: ...

    # --- lists and texts ---

    @overload
    def insert(self: ObjectMethods[List], index: int, *values: Any, **options: Unpack[_CausalOptions]) -> None: ...
    @overload
    def insert(self: ObjectMethods[Text], index: int, text: str, **options: Unpack[_CausalOptions]) -> None: ...
    @overload
    def append(self: ObjectMethods[List], *values: Any, **options: Unpack[ObjectOptions]) -> None: ...
    @overload
    def append(self: ObjectMethods[Text], text: str, **options: Unpack[ObjectOptions]) -> None: ...
    def delete(
        self: ObjectMethods[List | Text], index: int, length: int = 1, **options: Unpack[_CausalOptions]
    ) -> None: ...

    # --- all types ---

    def read(self, **options: Unpack[ObjectOptions]) -> Read: ...
    def digest(self, **options: Unpack[ObjectOptions]) -> bytes: ...
