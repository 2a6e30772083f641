"""The results of default factories, which the leader adds to an own machine's commands."""

import msgspec
import pytest
from msgspec.msgpack import decode, encode

from aegis_replication._classes.computed_defaults import with_computed_defaults


class Key(msgspec.Struct, frozen=True):
    name: str


class Row(msgspec.Struct):
    id: int = msgspec.field(default_factory=lambda: 7)


class Load(msgspec.Struct, array_like=True, tag=1):
    rows: dict[Key, Row]


@pytest.mark.parametrize("row", [{}, {"id": 7}], ids=["omitted", "sent"])
def test_dict_with_structs_as_keys_is_logged_with_its_defaults(row):
    sent = encode([1, {Key("a"): row}])

    logged = encode(with_computed_defaults(msgspec.Raw(sent), decode(sent, type=Load)))

    assert decode(logged, type=tuple[int, dict[Key, dict]]) == (1, {Key("a"): {"id": 7}})
