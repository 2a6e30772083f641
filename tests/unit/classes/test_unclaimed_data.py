"""A node warns of stored classes, attributes and fields that its code lacks."""

from dataclasses import make_dataclass

import pytest

import aegis_replication as aegis
from tests.support.stored_shards import _quick_disks  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


class Base(aegis.StateMachine):
    @aegis.command
    def touch(self) -> None:
        pass


def release(name="Shop", attribute="order", field="coupon", removed=()):
    order = make_dataclass("Order", [(field, str, "")], namespace={"__removed_fields__": removed})
    body = {"__annotations__": {attribute: order}, "__removed_fields__": removed}
    return type(name, (Base,), body | {"__init__": lambda self: setattr(self, attribute, order())})


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"name": "Store"}, "the class Shop"),
        ({"attribute": "sale"}, "Shop.order"),
        ({"field": "voucher"}, "Shop.order.coupon"),
        ({"attribute": "sale", "removed": "order"}, ""),
        ({"field": "voucher", "removed": ["coupon"]}, ""),
        ({}, ""),
    ],
)
def test_log_and_status_name_what_is_stored_and_not_declared(tmp_path, caplog, changes, named):
    async def main():
        for cls in (release(), release(**changes)):
            async with aegis.open(tmp_path, machines=[cls]) as db:
                await db.instance(cls, "first").touch()
                warnings = db.node.status_report().warnings
        return warnings

    warnings = run(main())

    assert [each.partition(". If")[0] for each in warnings] == [f"its classes lack what is stored: {named}"] * bool(
        named
    )
    assert caplog.text.count("lack what is stored") == bool(named)
