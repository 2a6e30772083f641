"""The type parameters for a collection's values and keys. The stub declares the latter's default for type checkers."""

from typing import Any, Generic, TypeVar

T = TypeVar("T")
K = TypeVar("K")


class Keyed(Generic[T, K]):
    """The base of the classes that are generic in a value type and a key type. The key type defaults to `str`."""

    def __class_getitem__(cls, arguments: Any) -> Any:
        given = arguments if isinstance(arguments, tuple) else (arguments,)
        return super().__class_getitem__((*given, str) if cls.__parameters__[len(given) :] == (K,) else given)
