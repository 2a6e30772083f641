"""Makes the golden calls of an engine's methods: each request as it is sent, and its result as the log records it.

python -m tests.golden.make_method_calls tests/golden/method-calls-17.json
"""

import asyncio
import json
import sys
import tempfile
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
from msgspec.msgpack import Ext
from pydantic import BaseModel, Field

import aegis_replication as aegis
from aegis_replication._core.replica.snapshots import Snapshots
from aegis_replication.log import FORMAT_HIGHEST
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.state_machine._request_codecs import encode_request
from aegis_replication.storage_engine import Command, handles
from tests.golden.archives import entries_after_snapshots


class Line(BaseModel):
    unit_price: Decimal = Field(alias="unitPrice")
    note: str | None = None


class Order(BaseModel):
    day: date = date(2020, 1, 31)
    lines: list[Line] = []
    by_name: dict[str, Line] = {}


class Reorder(Command[list[Line]], frozen=True, tag=1):
    order: Order


class Shop(SQLiteEngine):
    kind = "shop"
    schema = "create table t (v)"

    @aegis.command
    def label(self, name: str, count: int = 2, *, end: str = "!") -> str:
        return name * count + end

    @aegis.command
    def place(self, order: Order) -> Order:
        return order

    @handles(Reorder)
    def reorder(self, command):
        return command.order.lines


ORDER = Order(lines=[Line(unitPrice="1.10")], by_name={"é": Line(unitPrice=2, note=None)})
CALLS = {
    "method with defaults": (Shop.label.request("a"), "aa!"),
    "method with all arguments": (Shop.label.request("b", 3, end="?"), "bbb?"),
    "method with a model": (Shop.place.request(ORDER), ORDER),
    "request class with a model": (Reorder(ORDER), ORDER.lines),
}


async def make_calls(directory: Path, entry_format: int = FORMAT_HIGHEST) -> dict[str, dict[str, Any]]:
    """Return the bytes of each call's request, and the data of its recording."""
    with patch.object(Snapshots, "make_due"):  # the stop would shorten the log
        async with aegis.open(directory, state_machine=Shop, format_highest=entry_format) as db:
            for request, _ in CALLS.values():
                await db.call(request)
    entries = entries_after_snapshots(directory)[1]
    bodies = [body for entry in entries for *_, body in msgspec.msgpack.decode(entry.payload) if type(body) is Ext]
    return {
        name: {"request": encode_request(request), "recording": bytes(body.data)}
        for (name, (request, _)), body in zip(CALLS.items(), bodies, strict=True)
    }


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made, Path(sys.argv[1]).open("x") as file:
        print(json.dumps(asyncio.run(make_calls(Path(made))), indent=2, default=bytes.hex), file=file)
