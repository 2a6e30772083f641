"""Updates of records at the edges of the JSON that pydantic reads."""

from contextlib import suppress
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict

import aegis_replication as aegis
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


class Reading(BaseModel):
    model_config = ConfigDict(ser_json_inf_nan="constants")
    value: float


class Event(BaseModel):
    payload: Any = None


@pytest.mark.parametrize(("old", "new"), [(b"NaN", b"1.5"), (b"1.5", b"-Infinity")])
def test_update_keeps_undeclared_fields_beside_a_number_that_is_not_finite(old: bytes, new: bytes) -> None:
    async def update() -> None:
        async with aegis.LocalCluster(1) as cluster:
            db, record = cluster.client(), b'{"other":[0.10000000000000000001,-0,"a"],"value":%b}'
            await db.put("readings/1", record % old)

            await db.collection("readings/", Reading).update("1", set={"value": float(new)})

            assert (await db.get("readings/1")).value == record % new

    run(update())


def test_update_accepts_the_same_depths_as_put() -> None:
    async def deepen() -> None:
        async with aegis.LocalCluster(1) as cluster:
            events, value = cluster.client().collection("events/", Event), 1
            await events.put("updated", Event())

            for depth in range(204):
                value = [value]
                if depth > 195:
                    with suppress(aegis.InvalidValue):
                        await events.put("put", Event(payload=value))
                    with suppress(aegis.InvalidValue):
                        await events.update("updated", set={"payload": value})

            assert await events.get("updated") == await events.get("put")

    run(deepen())
