"""The type parameter for a collection's keys. Python 3.11 has no defaults for type parameters at run time."""

from typing import Generic

from typing_extensions import TypeVar

from aegis_replication._client.collections.codecs import T

K = TypeVar("K", default=str)

class Keyed(Generic[T, K]): ...
