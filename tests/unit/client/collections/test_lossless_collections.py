"""Updates erase no data, and collections share no records."""

from dataclasses import dataclass

import pytest

import aegis_replication as aegis
from tests.support.free_ports import NOBODY
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


@dataclass
class Address:
    city: str


@dataclass
class Customer:
    address: Address
    visits: int = 0

    def __post_init__(self):  # so the client updates the whole record
        assert self.visits >= 0


def test_update_keeps_the_unknown_fields_within_another_field():
    async def main():
        async with aegis.open() as db:
            await db.put("customers/ada", '{"address":{"city":"York","street":"Low Lane"},"visits":1}')

            await db.collection("customers/", Customer).update("ada", set={"visits": 2})

            assert (
                await db.get("customers/ada")
            ).value == b'{"address":{"city":"York","street":"Low Lane"},"visits":2}'

    run(main())


def test_update_refuses_a_field_whose_converter_hashes():
    attrs = pytest.importorskip("attrs")

    @attrs.define
    class Login:
        password: str = attrs.field(converter=lambda text: f"#{len(text)}{text[-1]}")

    async def main():
        async with aegis.open() as db:
            await db.put("logins/ada", '{"password":"#6t"}')

            with pytest.raises(aegis.InvalidValue, match="as a hash does"):
                await db.collection("logins/", Login).update("ada", set={"password": "open sesame"})

            assert b"sesame" not in (await db.get("logins/ada")).value

    run(main())


@pytest.mark.parametrize("other", ["shop/", "shop/orders/old/"])
def test_collection_within_another_one_is_refused(other):
    db = aegis.connect(NOBODY)
    for prefix in "shop/orders/", "shop/orders/", "shop/ordered/":
        db.collection(prefix, int)

    with pytest.raises(aegis.InvalidArgument, match="would share records"):
        db.collection(other, int)
