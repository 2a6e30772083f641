"""The type parameters for a collection's values and keys. Python 3.11 has no defaults for them at run time."""

from typing import Generic

from typing_extensions import TypeVar

T = TypeVar("T")
K = TypeVar("K", default=str)

class Keyed(Generic[T, K]): ...
