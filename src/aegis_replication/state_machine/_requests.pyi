"""For type checkers, a class that names a dataclass metaclass lets its subclasses give or omit `frozen=True`."""

from typing import Any, Generic, TypeVar, dataclass_transform

import msgspec

_R = TypeVar("_R")

@dataclass_transform(field_specifiers=(msgspec.field,))
class _Meta(msgspec.StructMeta): ...

class Command(msgspec.Struct, Generic[_R], metaclass=_Meta): ...
class Query(msgspec.Struct, Generic[_R], metaclass=_Meta): ...

def result_decoder(kind: type) -> msgspec.msgpack.Decoder[Any]: ...
